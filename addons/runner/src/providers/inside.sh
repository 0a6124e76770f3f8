# Runs inside a session, in any POSIX shell: VERB MARK [ARGUMENT...]. inside.rs explains it.
verb=$1 mark=$2 known= spared=none
shift 2
for tool in grep sleep; do
  command -v $tool >/dev/null || { echo "the image has no $tool" >&2; exit 1; }
done

# Sets found to the other processes that have the mark, or whose parent or session leader was found.
search() {
  found= before=none
  for file in $(grep -ls "TIPHYS_MARK=$mark" /proc/[0-9]*/environ); do
    file=${file#/proc/}
    known="$known ${file%/*} "
  done
  read -r self line </proc/self/stat
  while [ -n "$known" ] && [ "$found" != "$before" ]; do
    before=$found found=
    for file in /proc/[0-9]*/stat; do
      read -r line <"$file" || continue
      pid=${line%% *}
      set -- ${line##*) }
      [ "$pid" = "$self" ] || [ "$1" = Z ] || [ "$pid" = "$spared" ] || [ "$2" = "$spared" ] && continue
      case $known in *" $pid "* | *" $2 "* | *" $4 "*) found="$found $pid " ;; esac
    done
    known="$known$found"
    # A program that forks all the time would never let the list settle.
    [ ${#known} -lt 4000 ] || break
  done
  known=$found
} 2>/dev/null

# Returns 0 if no process was found, 1 if all have ended, and 2 if some are left.
end() {
  search
  [ -n "$found" ] || return 0
  kill -TERM $found
  IFS=. read -r began line </proc/uptime
  while search; [ -n "$found" ]; do
    IFS=. read -r now line </proc/uptime
    [ $((now - began)) -lt 20 ] || return 2
    [ $((now - began)) -le 5 ] || kill -KILL $found
    sleep 0.2 || sleep 1
  done
  return 1
} 2>/dev/null

case $verb in run | serve) [ -z "$TIPHYS_FOLDER" ] || cd "$TIPHYS_FOLDER" || exit 1 ;; esac
code=0
case $verb in
  run | terminal)
    grep -q "TIPHYS_MARK=$mark" /proc/$$/environ || { echo "grep cannot search /proc" >&2; exit 1; }
    { sleep "$1" && end; } </dev/null >/dev/null 2>&1 &
    spared=$! left_behind=$2
    shift 2
    trap : INT QUIT TERM
    (exec "$@")
    code=$?
    # They get a second to end by themselves. A process in the middle of its exec shows no environment, so one look can miss it.
    search
    [ -n "$found" ] || search
    [ -z "$found" ] || sleep 1
    if ! end && [ $code = 0 ] && [ "$left_behind" != 0 ]; then
      echo "tiphys: it left processes behind, which were ended; programs that should stay are services" >&2
      code=$left_behind
    fi
    spared=none
    end
    [ "$verb" = run ] || exit $code
    ;;
  end)
    end
    code=$?
    ;;
  serve)
    log=${TMPDIR:-/tmp}/$1
    shift
    command -v "$1" >/dev/null || code=1
    true >>"$log" || code=2
    search
    if [ $code = 0 ] && [ -z "$found" ]; then
      # The shell keeps the mark for servers that overwrite their environment.
      TIPHYS_MARK=$mark /bin/sh -c '(exec "$@"); exit' sh "$@" </dev/null >"$log" 2>&1 &
    fi
    ;;
  probe)
    search
    [ -z "$found" ] || code=1
    if grep -qs ":$1 0*:0000 0A " /proc/net/tcp /proc/net/tcp6; then code=$((code + 2)); fi
    ;;
esac
printf '\036%s=%s\n' "$mark" $code
