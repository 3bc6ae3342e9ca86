# Completion of cw-snapshot for fish.
function __cw_snapshot_complete
    set -l words (commandline -opc)
    set -l current (commandline -ct)
    set -l program (string replace -r '^~' $HOME -- $words[1])
    set -e words[1]
    set -l answer (env $program __complete $words "$current" 2>/dev/null </dev/null)
    if test "$answer[1]" = files
        # Of a command that it doesn't know, fish completes files.
        complete -C "__cw_snapshot_files $current"
    else if set -q answer[2]
        printf '%s\n' $answer[2..-1]
    end
end
complete -c cw-snapshot -f -a '(__cw_snapshot_complete)'
