# formats.py fills in the braces, and the build root.
%global _binary_payload w{level}.zstdio
%global _binary_filedigest_algorithm 8
%global _build_id_links none
%global _buildhost localhost
%global use_source_date_epoch_as_buildtime 1
%global clamp_mtime_to_source_date_epoch 1

Name: cw-snapshot
Version: {version}
Release: 1.{build}
Summary: {summary}
License: Apache-2.0 AND LicenseRef-THIRD-PARTY
AutoReqProv: no
Requires: glibc >= {glibc}
Recommends: nftables

%description
Comes with its own Python and criu, in /{home}. THIRD-PARTY.md there lists the licences.

%post
{reload}

%postun
{reload}

%posttrans
# By now, the old version's files are gone.
{restart}

%files
%defattr(-,root,root,-)
/{home}
{files}
