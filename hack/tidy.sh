#!/usr/bin/env bash
# Checks the shape of the source tree, its words and commit subjects, which neither compiler nor linter does.
#
#   hack/tidy.sh             prints each violation with its rule
#   hack/tidy.sh --figures   also prints figures about the shape of the code
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

wrong=0
complain() { # RULE LINES
  [ -z "$2" ] && return
  printf 'tidy: %s\n' "$1" >&2
  printf '%s\n' "$2" | sed 's/^/  /' >&2
  wrong=1
}

mapfile -t sources < <(find proto shared principal agent cli addons test -name '*.rs' -not -path '*/target/*' | sort)
if [ "${#sources[@]}" -eq 0 ]; then
  echo "tidy: no Rust sources found, so nothing was checked" >&2
  exit 1
fi
found() { grep -nE "$1" "${@:2}" /dev/null || [ $? -eq 1 ]; }
matching() { grep -E "$1" || [ $? -eq 1 ]; }
# Prints the lines of files as FILE:NUMBER:TEXT, up to a file's own module of tests, which is its last item.
without_tests() {
  awk 'FNR == 1 { in_tests = 0 } /^mod tests \{/ { in_tests = 1 } !in_tests { print FILENAME ":" FNR ":" $0 }' "$@" /dev/null
}

# A file that no mod line names is not compiled, and its tests do not run.
orphans=
for file in "${sources[@]}"; do
  folder=$(dirname "$file") name=$(basename "$file" .rs)
  case $file in
    */src/lib.rs | */src/main.rs | */src/bin/*.rs | */build.rs) continue ;;
  esac
  # Each of these is a root of its own; a folder of tests inside a module is not.
  [[ $folder =~ ^(shared/|addons/)?[^/]+/(tests|benches|examples)$ || $name = main ]] && continue
  parents=()
  for parent in "$folder.rs" "$folder/lib.rs" "$folder/main.rs"; do
    [ -f "$parent" ] && parents+=("$parent")
  done
  if [ ${#parents[@]} -eq 0 ] || ! grep -qE "^\s*(pub(\([a-z ]+\))? )?mod (r#)?$name;|#\[path = \".*$name\.rs\"\]" "${parents[@]}"; then
    orphans+="$file"$'\n'
  fi
done
complain 'every file is named by a mod line' "${orphans%$'\n'}"

names='mod|utils?|common|helpers?|types|managers?|errors'
complain 'a module is named by what it keeps' "$(printf '%s\n' "${sources[@]}" | grep -E "/($names)\.rs$" || true)"

complain 'nothing unfinished lands' "$(found '\b(todo|unimplemented)!\(|\b(TODO|FIXME|XXX)\b' "${sources[@]}")"
complain 'a test is left to `make test-slow` only for a known reason' \
  "$(found '#\[ignore' "${sources[@]}" | grep -vE '#\[ignore = "(slow|needs (kubectl|curl|root))"\]' || true)"

# Folders that import each other in a circle can only be understood and changed together.
production=()
for file in "${sources[@]}"; do
  [[ $file =~ /src/(.*/)?tests(\.rs|/)|/(benches|examples|fuzz)/|build\.rs$ ]] || production+=("$file")
done
circles=$(awk -f hack/circles.awk "${production[@]}")
complain 'the folders of a crate do not import each other in a circle' "$circles"

# If features knew each other, nobody could change one alone. Each module of these two crates is a feature, unless it
# is listed here with its reason.
principal_common=(
  agents           # the sessions of agents, through which every feature reaches them
  api              # lists the routes of all features, and serves the pages that combine them
  app              # creates, connects and starts all features
  component        # the interface by which features are started and told of changes
  earlier_releases # the accommodations of earlier releases, as plain functions without state
  endpoint         # the rows, permissions and errors from which features build their routes
  error            # the errors that end the process
  feed             # the records that features publish, and the interface that takes them
  lib              # the public names of the crate
  metrics          # the counters that every principal exports, whichever features are on
  options          # lists the options of all features, and checks them against each other
  registry         # which agents exist, and which cluster owns each name
  routing          # which agent gets which resource, and the interfaces by which rollouts and pauses hold it back
  servers          # the interface of a feature with a port, and the principal as such a feature sees it
)
agent_common=(
  app              # creates, connects and starts all features
  argocd_settings  # the settings of the cluster's Argo CD, which several features read
  component        # the interface by which features are started and told of changes
  connection       # the principal, as features see it
  earlier_releases # the accommodations of earlier releases
  error            # the errors that end the process
  lib              # the public names of the crate
  metrics          # the counters that every agent exports, whichever features are on
  options          # lists the options of all features, and checks them against each other
)
check_features() { # CRATE COMMON_MODULE...
  local crate=$1 features file module others slashes
  # `api`, `app` and `options` know all features, so importing one of them imports all.
  features=$(basename -s .rs "$crate"/src/*.rs | grep -vxF "$(printf '%s\n' "${@:2}")")$'\napi\napp\noptions'
  complain "$crate: only api, app, options and lib import a feature other than their own" "$(
    for file in "${production[@]}"; do
      [[ $file =~ ^$crate/src/([a-z0-9_]+) ]] || continue
      module=${BASH_REMATCH[1]}
      [[ $module =~ ^(api|app|options|lib)$ ]] && continue
      others=$(grep -vx "$module" <<<"$features" | paste -sd '|')
      # The root of the crate is one `super` away from src/a.rs, and two from src/a/b.rs.
      slashes=${file//[^\/]/}
      without_tests "$file" | matching "\\b(crate::|(super::){$((${#slashes} - 1))})(\\{(.*, )?)?($others)\\b"
    done
  )"
}
check_features principal "${principal_common[@]}"
check_features agent "${agent_common[@]}"

# Code that two commands need belongs in `operator` or `daemon`. `reference` is a test of all commands.
commands=$(basename -s .rs cli/src/command/*.rs)
complain 'cli: a command imports no other command' "$(
  for file in "${production[@]}"; do
    [[ $file =~ ^cli/src/command/([a-z_]+) && ${BASH_REMATCH[1]} != reference ]] || continue
    others=$(grep -vx "${BASH_REMATCH[1]}" <<<"$commands" | paste -sd '|')
    slashes=${file//[^\/]/}
    found "\\b(crate::command::|(super::){$((${#slashes} - 2))})(\\{(.*, )?)?($others)\\b" "$file"
  done
)"

inner=() outer=()
for file in "${sources[@]}"; do
  case $file in
    shared/model/src* | shared/rules/src/sync* | shared/rules/src/pause* | shared/runs/* | shared/rollouts/*) inner+=("$file") ;;
    principal/src/sync/deletion/ledger/rules* | principal/src/sync/deletion/controller/verdict* | principal/src/sync/deletion/controller/schedule*) inner+=("$file") ;;
    principal/src/sync/status/outages/rules* | principal/src/sync/status/outages/mark*) inner+=("$file") ;;
    principal/src/sync/status/backlog/*) inner+=("$file") ;;
    agent/src/delivery/pause/machine* | agent/src/sync/operations/late_applications/*) inner+=("$file") ;;
    agent/src/fleet/cluster_info/controller/activity* | agent/src/fleet/cluster_info/controller/detector*) inner+=("$file") ;;
  esac
  case $file in
    shared/sync/src/session/codec* | shared/sync/tests/* | test/*) ;;
    *) outer+=("$file") ;;
  esac
done
# tokio's Instant is only a value, as long as the caller reads the clock.
io='\bkube::(client|runtime|api|Client|Api)\b|\b(k8s_openapi|tonic|tiphys_kube|tiphys_proto|cloudevents|tokio)::'
complain 'the model and the rules do no I/O and know neither clients nor gRPC' \
  "$(found "$io" "${inner[@]}" | sed -E 's/tokio::time::Instant\b/Instant/g' | matching "$io")"
complain 'the model and the rules read no clock' \
  "$(without_tests "${inner[@]}" | matching '::now\b|\.elapsed\(\)' | grep -vE '^[^:]*/tests(\.rs|/)' || true)"
complain 'only the codec, and tests that speak raw protobuf, name cloudevents' "$(found '\bcloudevents::' "${outer[@]}")"

# The manual has one list of each.
unlisted() { # PAGE, with the names on stdin
  local names name
  mapfile -t names < <(sort -u)
  [ ${#names[@]} -gt 0 ] || echo 'no names were found in the code, so nothing was checked'
  for name in "${names[@]}"; do grep -qF "\`$name\`" "$1" || echo "$name"; done
}
# Prints the name on the wire of each variant of `Feature`: the one in its attribute, or else its own in kebab case.
feature_names() {
  sed -n '/^pub enum Feature {/,/^}/p' shared/sync/src/session/features.rs | awk -F '"' '
    /^ *#\[strum\(serialize = / { renamed = $2 }
    /^ *[A-Z][A-Za-z0-9]*,/ {
      gsub(/^ *|,.*/, ""); gsub(/[A-Z]/, "-&")
      print (renamed != "" ? renamed : tolower(substr($0, 2)))
      renamed = ""
    }'
}
complain 'docs/src/objects.md lists every annotation and label' "$(
  grep -rhoE '"tiphys\.io/[a-z-]+"' {shared/*,principal,agent,cli,addons/runner,addons/runner/keeper,addons/catalog}/src | tr -d '"' | unlisted docs/src/objects.md
)"
complain 'docs/src/protocol.md lists every feature' "$(feature_names | unlisted docs/src/protocol.md)"

product_lines() {
  local files
  mapfile -t files < <(printf '%s\n' "${production[@]}" | grep -E '^(agent|principal|shared|cli)/(.*/)?src/')
  without_tests "${files[@]}"
}
in_product() { product_lines | matching "$1"; }

complain "Argo CD's status is read through the views of shared/model/src/argocd" \
  "$(in_product '"(operationState|Healthy|Synced)"' | grep -vE '^(shared/model/src|cli/src/demo)' || true)"
complain 'unrelated values get a let each' "$(in_product ': *let \([^()=]*,[^()=]*\) = \(')"
complain 'a condition is an if, not a filter that ignores its argument' "$(in_product '\.filter\(\|_\| ')"
complain 'an assignment is a statement of its own' "$(in_product '(return [a-z_.*]+|=> _|\| _) = ')"
complain "404 and 409 are recognised by tiphys_kube::client, since kube's methods ignore the code" \
  "$(in_product '\.code == (403|404|409)|\.is_(forbidden|not_found|conflict)\(\)')"

# Plain words: a comment names its subject.
complain 'a comment does not begin with What, Whoever, Nobody or There is' \
  "$(found '^\s*//[/!]?\s*(What|Whatever|Whoever|Whose|Nobody|There (is|are))\b' "${sources[@]}")"
rate=$(grep -hE '^\s*//' "${sources[@]}" | tr -cs "A-Za-z'" '\n' |
  awk '{ words++ } tolower($0) == "what" { whats++ } END { printf "%.1f", 1000 * whats / words }')
complain 'comments have at most 2 "what" per 1,000 words' "$(awk -v rate="$rate" 'BEGIN { if (rate > 2) print rate }')"

# The names of tests are an index: subject, condition, result.
tests=$(awk '/#\[(tokio::)?test/ { test = 1 }
  test && match($0, /fn [a-z0-9_]+/) { print substr($0, RSTART + 3, RLENGTH - 3); test = 0 }' "${sources[@]}")
complain 'the name of a test has at most 60 characters' "$(awk 'length > 60' <<<"$tests")"

# Subjects of commits since the rule exists, where their history is at hand.
since=eb5d2a0
if git merge-base --is-ancestor $since HEAD 2>/dev/null; then
  subjects=$(git log --no-merges --format='%h %s' $since..HEAD)
  complain 'a commit subject is an imperative of at most 72 characters' "$(
    printf '%s\n' "$subjects" | awk 'length($0) > length($1) + 73 || $2 !~ /^[A-Z][a-z]+$/ ||
      ($2 ~ /(ed|ing)$/ && $2 !~ /^(Bring|Embed|Feed|Need|Ping|Speed|String)$/)'
  )"
fi

# The files that pass on an Application of a managed agent, from the watch to the write, each with its call.
path=(
  'shared/kube/src/informer/list_watch.rs lines.next('
  'shared/kube/src/informer.rs on_change('
  'principal/src/sync/outbound.rs outbox.put('
  'shared/rules/src/sync/outbox.rs fn next('
  'shared/sync/src/session/pump.rs .render('
  'shared/sync/src/session/codec.rs fn encode('
  'shared/rules/src/sync/inbox.rs fn take('
  'agent/src/sync/inbound.rs reconciler.accept('
  'shared/sync/src/reconciler.rs backend.reconcile('
  'shared/sync/src/backend.rs .replace('
)
for step in "${path[@]}"; do
  grep -qF -- "${step#* }" "${step%% *}" || complain 'hack/tidy.sh knows the path of an Application' "$step"
done

if [ "${1:-}" = --figures ]; then
  code=$(git ls-files {proto,shared,principal,agent,cli,addons/runner,addons/runner/keeper,addons/catalog}'/src/*.rs' | grep -vE 'tests\.rs$|/tests/|/reference' |
    xargs awk '/^#\[cfg\(test\)\]/ { test = 1 } test { test = !/^}|^[^ ].*;$/; next }
      NF && $1 !~ /^\/\// { n++ } END { print n }')
  echo "files that pass on an Application, from watch to write: ${#path[@]}"
  echo "folders that import each other in a circle: $(awk '/^circle:/ { n += NF - 1 } END { print n + 0 }' <<<"$circles")"
  echo "names of tests, median and longest, in characters: $(
    awk '{ print length }' <<<"$tests" | sort -n | awk '{ n[NR] = $1 } END { print n[int((NR + 1) / 2)], n[NR] }'
  )"
  echo "\"what\" per 1,000 words of comment: $rate"
  echo "lines of Rust without tests and the embedded API server: $code"
fi

exit "$wrong"
