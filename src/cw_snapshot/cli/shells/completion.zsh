#compdef cw-snapshot
_cw-snapshot() {
    local -a answer described
    local line
    answer=("${(@f)$("${${(Q)words[1]}/#\~/$HOME}" __complete "${(@Q)words[2,CURRENT-1]}" "$PREFIX" 2>/dev/null </dev/null)}")
    if [[ $answer[1] == files ]]; then
        compset -P '--[^=]#='
        _files
        return
    fi
    for line in $answer[2,-1]; do
        line=${line//:/\\:}
        described+=("${line/$'\t'/:}")
    done
    _describe cw-snapshot described
}
# Loaded from $fpath at the first completion, or sourced.
if [[ $funcstack[1] == _cw-snapshot ]]; then _cw-snapshot "$@"; else compdef _cw-snapshot cw-snapshot; fi
