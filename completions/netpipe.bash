_netpipe() {
    local rest=${COMP_LINE:0:COMP_POINT} joined=() piece
    for piece in "${COMP_WORDS[@]:0:COMP_CWORD+1}"; do
        [[ ${#joined[@]} != 0 && $rest != [[:space:]]* ]] || joined+=("")
        rest=${rest#"${rest%%[![:space:]]*}"}
        joined[${#joined[@]}-1]+=${rest:0:${#piece}}
        rest=${rest:${#piece}}
    done
    local COMP_WORDS=("${joined[@]}") COMP_CWORD=$((${#joined[@]} - 1))
    local word=${joined[COMP_CWORD]#[\"\']}
    local kept=${word%"$2"} index
    _clap_complete_netpipe "$1" "${word//\\ / }"
    for index in "${!COMPREPLY[@]}"; do
        [[ $word != "${joined[COMP_CWORD]}" ]] || COMPREPLY[index]=${COMPREPLY[index]// /\\ }
        COMPREPLY[index]=${COMPREPLY[index]#"$kept"}
    done
}

_clap_complete_netpipe() {
    local IFS=$'\013'
    local _CLAP_COMPLETE_INDEX=${COMP_CWORD}
    local _CLAP_COMPLETE_COMP_TYPE=${COMP_TYPE}
    if compopt +o nospace 2> /dev/null; then
        local _CLAP_COMPLETE_SPACE=false
    else
        local _CLAP_COMPLETE_SPACE=true
    fi
    local words=("${COMP_WORDS[@]}")
    if [[ "${BASH_VERSINFO[0]}" -ge 4 ]]; then
        words[COMP_CWORD]="$2"
    fi
    COMPREPLY=( $( \
        _CLAP_IFS="$IFS" \
        _CLAP_COMPLETE_INDEX="$_CLAP_COMPLETE_INDEX" \
        _CLAP_COMPLETE_COMP_TYPE="$_CLAP_COMPLETE_COMP_TYPE" \
        _CLAP_COMPLETE_SPACE="$_CLAP_COMPLETE_SPACE" \
        NETPIPE_COMPLETE="bash" \
        "netpipe" -- "${words[@]}" \
    ) )
    if [[ $? != 0 ]]; then
        unset COMPREPLY
    elif [[ $_CLAP_COMPLETE_SPACE == false ]] && [[ "${COMPREPLY-}" =~ [=/:]$ ]]; then
        compopt -o nospace
    fi
}
if [[ "${BASH_VERSINFO[0]}" -eq 4 && "${BASH_VERSINFO[1]}" -ge 4 || "${BASH_VERSINFO[0]}" -gt 4 ]]; then
    complete -o nospace -o bashdefault -o nosort -F _netpipe netpipe
else
    complete -o nospace -o bashdefault -F _netpipe netpipe
fi

