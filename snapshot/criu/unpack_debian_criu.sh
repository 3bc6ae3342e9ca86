#!/usr/bin/env bash
# Unpack Debian's criu, its Python package and the libraries it needs into one private folder.
#
#   scripts/criu-bundle FOLDER [SUITE]      a link to this file, which `cw-snapshot setup-criu` runs too
#
# Nothing is installed on the system. criu is started through the folder's own ld.so, so that it
# works on an older Debian than the suite it comes from. SUITE is pinned to the stable release that
# has criu >= 4.1. The package source is the one this machine uses for its own suite.
set -euo pipefail

folder=${1:?usage: scripts/criu-bundle FOLDER [SUITE]}
suite=${2:-trixie}

fail() { echo "criu-bundle: $*" >&2; exit 1; }

command -v apt-get >/dev/null || fail "this needs Debian's apt-get; install criu >= 4.1 and pycriu by hand"

# shellcheck disable=SC1091
codename=$(. /etc/os-release && echo "${VERSION_CODENAME:-}")
# shellcheck disable=SC2016
source_line=$(apt-get indextargets --format '$(CODENAME) $(REPO_URI) $(SOURCESENTRY)' \
    'Created-By: Packages' 'Component: main' 2>/dev/null |
    awk -v codename="$codename" '$1 == codename {print; exit}')
[ -n "$source_line" ] || fail "no apt source for '$codename main' is configured, or 'apt-get update' never ran"
read -r _ uri entry <<<"$source_line"
# FILE:N, a paragraph of a .sources file or a line of a .list file, names the keyring, if any.
case $entry in
*.sources:*) stanza=$(awk -v n="${entry##*:}" -v RS= 'NR == n' "${entry%:*}") ;;
*) stanza=$(sed -n "${entry##*:}p" "${entry%:*}") ;;
esac
keyring=$(grep -oiE 'signed-by(=|: *)/[^], ]+' <<<"$stanza" | grep -oE '/.*' | head -n 1) || true
options=""
[ -z "$keyring" ] || options="[signed-by=$keyring] "

temp=$(mktemp -d)
trap 'rm -rf "$temp"' EXIT
mkdir -p "$temp"/state/lists/partial "$temp"/cache/archives/partial "$temp"/debs "$temp"/root
: >"$temp/status"
echo "deb ${options}${uri} $suite main" >"$temp/sources.list"
apt=(-qq -o "Dir::Etc::sourcelist=$temp/sources.list" -o Dir::Etc::sourceparts=-
    -o "Dir::State=$temp/state" -o "Dir::State::status=$temp/status" -o "Dir::Cache=$temp/cache"
    -o APT::Sandbox::User=root -o Acquire::Retries=3)

apt-get "${apt[@]}" update || fail "the package lists of '$suite' can't be fetched from $uri; apt's message is above"
version=$(apt-cache "${apt[@]}" policy criu | awk '/Candidate:/ {print $2}')
[ -n "$version" ] || fail "suite '$suite' at $uri has no criu"
dpkg --compare-versions "$version" ge 4.1 || fail "suite '$suite' has criu $version, 4.1 is needed"

# The libraries only: criu's scripts, and Python itself, come from this machine.
packages=$(apt-cache "${apt[@]}" depends --recurse --no-recommends --no-suggests --no-conflicts \
    --no-breaks --no-replaces --no-enhances criu | grep -E '^lib' | grep -vE 'gconv|^libpython|^libperl')
(cd "$temp/debs" && apt-get "${apt[@]}" download criu python3-pycriu $packages) ||
    fail "the packages can't be downloaded from $uri"
for deb in "$temp"/debs/*.deb; do dpkg-deb -x "$deb" "$temp/root"; done
(cd "$temp/debs" && printf '%s\n' ./*.deb | sed 's,^\./,,' >"$temp/root/packages.txt")

# For a person, and for `CRIU=` of an exported snapshot.
cat >"$temp/root/criu" <<'END'
#!/bin/sh
here=$(dirname "$(readlink -f "$0")")
lib=$here/usr/lib/$(uname -m)-linux-gnu
exec "$lib"/ld-linux-*.so.? --library-path "$lib" "$here/usr/sbin/criu" "$@"
END
chmod 755 "$temp/root/criu"
"$temp/root/criu" --version >/dev/null || fail "the unpacked criu $version does not start"
mkdir -p "$(dirname "$folder")"
rm -rf "$folder.old"
[ -e "$folder" ] && mv "$folder" "$folder.old"
mv "$temp/root" "$folder"
chmod 755 "$folder"
rm -rf "$folder.old"
echo "criu $version from $suite is in $folder; $folder/criu starts it"
