#!/usr/bin/env bash
# Installs Kafka from Maven Central, and nats-server and kcat from Debian. Then runs a command, which starts the brokers itself:
#
#   hack/brokers.sh target/release/bench kafka
set -euo pipefail
hack=$(dirname "$(realpath "$0")")
"$hack/packages.sh" nats-server:nats-server kcat:kcat

export TIPHYS_KAFKA_LIBS PATH=$PATH:/usr/sbin
TIPHYS_KAFKA_LIBS=$("$hack/maven.sh" "$hack/kafka/pom.xml")
exec "$@"
