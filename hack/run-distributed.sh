#!/usr/bin/env bash
# Runs `tiphys demo --distributed` with those brokers of manifests/compose.yaml that answer, and follows the logs in ./logs.
#
#   hack/run-distributed.sh BINARY [OPTION...]    the options are passed to the demo
#
# KAFKA_PORT, REDIS_PORT and NATS_PORT name other ports on loopback.
set -euo pipefail

if [ $# -eq 0 ]; then
  echo 'usage: hack/run-distributed.sh BINARY [OPTION...]' >&2
  exit 2
fi
binary=$1
shift

options=(--distributed)
use() { # NAME PORT FLAG [SCHEME]
  if (: <>"/dev/tcp/127.0.0.1/$2") 2>/dev/null; then
    echo "Using $1 at 127.0.0.1:$2" >&2
    options+=("$3" "${4:-}127.0.0.1:$2")
  else
    echo "Running without $1: nothing answers at 127.0.0.1:$2 (make docker-up starts it)" >&2
  fi
}
use Kafka "${KAFKA_PORT:-9092}" --kafka-brokers
use Redis "${REDIS_PORT:-6379}" --redis-server-address
use NATS "${NATS_PORT:-4222}" --bus nats://

# The demo empties these files, and tail then reads them from their start.
logs=(logs/{principal-{1,2},agent-{sales,support,inventory,fraud}}.log)
mkdir -p logs
touch "${logs[@]}"

# Copies the demo's stdout, so that it prints lines instead of a table that would overwrite the logs. The end of that pipe is the
# end of the demo, however it came. Ctrl-C is for the demo alone.
follow() {
  trap '' INT
  tail -n 0 -F "${logs[@]}" 2>/dev/null &
  cat
  kill $!
}

# With exec, the demo gets the signals for this script, and gives it its exit code.
exec "$binary" demo "${options[@]}" "$@" > >(follow)
