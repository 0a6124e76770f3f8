#!/usr/bin/env bash
# Installs Kafka from Maven Central, nats-server and kcat from Debian, and the CloudEvents SDK from PyPI. Then runs a command, which
# starts the brokers itself:
#
#   hack/brokers.sh target/release/bench kafka
set -euo pipefail
hack=$(dirname "$(realpath "$0")")
"$hack/packages.sh" nats-server:nats-server kcat:kcat

export TIPHYS_KAFKA_LIBS PATH=$PATH:/usr/sbin
TIPHYS_KAFKA_LIBS=$("$hack/maven.sh" "$hack/kafka/pom.xml")

requirements=$hack/cloudevents/requirements.txt
cache=${TIPHYS_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/tiphys}
python=$cache/python-$(sha256sum <"$requirements" | cut -c1-16)
mkdir -p "$cache"
(
  flock 9
  "$python/bin/python" -c 'import cloudevents' 2>/dev/null && exit
  python3 -c 'import ensurepip' 2>/dev/null || "$hack/packages.sh" python3-venv
  python3 -m venv --clear "$python"
  "$python/bin/pip" install --quiet --requirement "$requirements"
) 9>"$python.lock"
export TIPHYS_CLOUDEVENTS_PYTHON=$python/bin/python
exec "$@"
