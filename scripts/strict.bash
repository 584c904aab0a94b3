# Sourced first by every script: a command that fails ends the script, which says so.
set -Eeuo pipefail

# says_why STATUS LINE COMMAND. Inside $(…) bash goes on after a failure, so the caller reports it.
says_why() {
  local how="status $1"
  [[ $- == *e* && $1 != 130 ]] || return 0 # 130 is Ctrl-C
  (($1 != 124)) || how+=" (of timeout: the time is up)"
  echo "${0##*/}: line $2 has failed with $how: ${3%%$'\n'*}" >&2
}
trap 'says_why $? $LINENO "$BASH_COMMAND"' ERR
