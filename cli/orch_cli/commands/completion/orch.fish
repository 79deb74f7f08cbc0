# Prints the names, and possibly files, of the given kinds.
function _orch_offer --argument-names kinds
  string match -q 'file,*' $kinds; and __fish_complete_path (commandline -ct)
  command -q orch; and command orch completion names $kinds (commandline -opc) 2>/dev/null </dev/null
end

# The generated condition scans the line anew for each of several hundred rules. Scan it only when it has changed.
# A command substitution in place of the pipe would triple the time.
function _shtab_orch_using
  commandline -pc | read -lz line
  if test "$line" != "$_orch_scanned"
    set -g _orch_scanned "$line"
    _shtab_orch_scan
  end
  test "$_shtab_orch_cmdpath" = "$argv"
end
