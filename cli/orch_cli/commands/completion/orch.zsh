# Offers the names, and possibly files, of the kinds in $1.
_orch_offer() {
  local expl result=1
  local -a names=(${(f)"$(command orch completion names $1 "${_orch_line[@]}" 2>/dev/null </dev/null)"})
  [[ $1 == file,* ]] && _files && result=0
  _wanted names expl name compadd -a names && result=0
  return result
}

# Rewrites the words for the generated function, which does not know the form "--tail=5".
functions[_orch_generated]=$functions[_shtab_orch]
_shtab_orch() {
  local -a _orch_line=("${(@Q)words[1,CURRENT-1]}") before=("${(@)words[1,CURRENT-1]:#--*=*}")
  local current=$words[CURRENT]
  if compset -P 1 '--*='; then
    before+=(${current%%=*})
    current=${current#*=}
  fi
  words=("${before[@]}" "$current")
  CURRENT=$#words
  _orch_generated "$@"
}

# The lines below handle eval and autoload, but not source.
if [[ $zsh_eval_context[-1] == file ]]; then
  compdef _shtab_orch orch
  return
fi
