set -eu
fail() { echo "error: $1" >&2; exit 1; }
[ "$(uname -s)" = Linux ] && [ "$(uname -m)" = "$1" ] ||
  fail "the machine is $(uname -sm), and the programs are for Linux $1: name a folder with others by --programs"
[ -d /run/systemd/system ] || fail "the machine does not run systemd"
stage=$(mktemp -d /usr/local/bin/.tiphys.XXXXXX)
trap 'rm -rf "$stage"' EXIT
trap 'exit 1' HUP INT TERM PIPE
shift
while [ $# -gt 0 ]; do
  echo; echo "tiphys-install:$1"
  head -c "$2" >"$stage/$1"
  [ "$(wc -c <"$stage/$1")" -eq "$2" ] || fail "$1 has arrived incomplete"
  chmod 755 "$stage/$1"
  shift 2
done
"$stage/tiphys" version >/dev/null || fail "tiphys does not run on the machine: name a folder with a release by --programs"
"$stage/tiphys" agent setup
