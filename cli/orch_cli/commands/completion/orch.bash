# Prints the names, and possibly files, that start with $2. `compgen -W` would expand the names.
_orch_offer() {
  local name
  [[ $1 != file,* ]] || compgen -f -- "$2"
  while IFS= read -r name; do
    [[ $name != "$2"* ]] || printf '%s\n' "$name"
  done < <(command orch completion names "$1" "${_orch_line[@]}" 2>/dev/null </dev/null)
}

# Rewrites the words for the generated function, which would take "--tail=5" or "-it" for positional arguments.
_orch() {
  [[ $3 != *[\<\>] ]] || { compopt -o default; return; } # a redirection
  local rest=${COMP_LINE:0:COMP_POINT} word words=() _orch_line=()
  # Bash also splits words at ":" and "=". Join them again.
  for word in "${COMP_WORDS[@]:0:COMP_CWORD+1}"; do
    if [[ $rest == [[:space:]]* || ${#words[@]} == 0 ]]; then words+=(""); fi
    rest=${rest#"${rest%%[![:space:]]*}"}
    words[-1]+=${rest:0:${#word}}
    rest=${rest:${#word}}
  done
  local current=${words[-1]} COMP_WORDS=() COMP_CWORD
  for word in "${words[@]:0:${#words[@]}-1}"; do
    _orch_line+=("${word//[\"\']/}")
    case $word in
      --*=* | -[!-]*[![:alpha:]]*) ;;
      -[!-]?*) COMP_WORDS+=("-${word: -1}") ;;
      *) COMP_WORDS+=("$word") ;;
    esac
  done
  if [[ $current == --*=* ]]; then
    COMP_WORDS+=("${current%%=*}")
    current=${current#*=}
  fi
  COMP_CWORD=${#COMP_WORDS[@]}
  COMP_WORDS+=("$current")
  _shtab_orch
  COMPREPLY=("${COMPREPLY[@]#"${current%"$2"}"}") # Bash replaces only $2, the part after the last colon.
}

complete -o bashdefault -F _orch orch
