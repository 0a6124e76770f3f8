#!/usr/bin/env bash
# Installs Kafka from Maven Central, and nats-server and kcat from Debian. Then runs a command, which starts the brokers itself:
#
#   hack/brokers.sh target/release/bench kafka
set -euo pipefail
hack=$(dirname "$(realpath "$0")")
"$hack/packages.sh" nats-server:nats-server kcat:kcat default-jre-headless:java maven:mvn

cache=${TIPHYS_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/tiphys}
export TIPHYS_KAFKA_LIBS PATH=$PATH:/usr/sbin
TIPHYS_KAFKA_LIBS=$cache/kafka-$(sha256sum <"$hack/kafka/pom.xml" | cut -c1-12)
mkdir -p "$cache"
(
  flock 9
  [ ! -d "$TIPHYS_KAFKA_LIBS" ] || exit 0
  echo "brokers.sh: fetching Kafka into $TIPHYS_KAFKA_LIBS" >&2
  mvn --batch-mode --quiet --file "$hack/kafka/pom.xml" dependency:copy-dependencies -DoutputDirectory="$TIPHYS_KAFKA_LIBS.new" >&2
  mv "$TIPHYS_KAFKA_LIBS.new" "$TIPHYS_KAFKA_LIBS"
) 9>"$cache/kafka.lock"
exec "$@"
