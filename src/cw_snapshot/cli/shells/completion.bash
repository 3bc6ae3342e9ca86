# Completion of cw-snapshot for bash. Works without the package bash-completion.
_cw_snapshot() {
    local -a words answer
    local line=${COMP_LINE:0:COMP_POINT} kept value
    # Not COMP_WORDS, which bash also splits at the : of latest:JOB and the = of --repo=URL.
    IFS=$' \t' read -a words <<<"${line//[\"\']/}"
    [[ $line == *[[:space:]] && -z $2 ]] && words+=("")
    kept=${words[-1]%"$2"}
    mapfile -t answer < <("${1/#\~/$HOME}" __complete "${words[@]:1}" 2>/dev/null </dev/null)
    COMPREPLY=()
    if [[ ${answer[0]-} == files ]]; then
        compopt -o default
        return
    fi
    for value in "${answer[@]:1}"; do
        value=${value%%$'\t'*}
        COMPREPLY+=("${value#"$kept"}")
    done
}
complete -F _cw_snapshot cw-snapshot
