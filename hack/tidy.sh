#!/usr/bin/env bash
# Checks the rules on the structure of the source that neither the compiler nor clippy can check, and prints each violation with its
# rule. docs/src/architecture.md explains the rules.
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
without_test_files=()
for file in "${sources[@]}"; do
  [[ $file =~ /src/(.*/)?tests(\.rs|/)|/(benches|examples|fuzz)/|build\.rs$ ]] || without_test_files+=("$file")
done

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

# A group is a directory that only sorts modules by their purpose. The rules below apply to its members, and not to it.
groups='fleet|delivery|proxies|ha|addons'
sync_groups='spec|status|operations|deletion|autonomous'

# Folders that import each other in a circle can only be understood and changed together.
complain 'the folders of a crate do not import each other in a circle' \
  "$(awk -v groups="^(principal|agent)::($groups|sync::($sync_groups))::" -f hack/circles.awk "${without_test_files[@]}")"

# If features knew each other, nobody could change one alone. Each module of these two crates, or of one of their groups, is a
# feature, unless it is listed here with its reason.
principal_common=(
  api              # lists the routes of all features, and serves the pages that combine them
  app              # creates, connects and starts all features
  component        # the interface by which features are started and told of changes
  earlier_releases # the accommodations of earlier releases, as plain functions without state
  endpoint         # the rows, permissions and errors from which features build their routes
  error            # the errors that end the process
  feed             # the records that features publish, and the interface that takes them
  fleet/admission  # which agent has sent a request, and whether it may connect
  fleet/registry   # which agents exist, and which cluster owns each name
  fleet/sessions   # the sessions of agents, through which every feature reaches them
  lib              # the public names of the crate
  metrics          # the counters that every principal exports, whichever features are on
  options          # lists the options of all features, and checks them against each other
  routing          # which agent gets which resource, and the interfaces by which rollouts and pauses hold it back
  servers          # the interface of a feature with a port, and the principal as such a feature sees it
)
agent_common=(
  app              # creates, connects and starts all features
  argocd_problems  # the problems of the cluster's Argo CD, which several features find and one reports
  argocd_settings  # the settings of the cluster's Argo CD, which several features read
  component        # the interface by which features are started and told of changes
  earlier_releases # the accommodations of earlier releases
  error            # the errors that end the process
  fleet/sessions   # the principal, as features see it
  lib              # the public names of the crate
  metrics          # the counters that every agent exports, whichever features are on
  options          # lists the options of all features, and checks them against each other
)
check_features() { # CRATE COMMON_MODULE...
  local crate=$1 file module modules=() features
  for file in "${without_test_files[@]}"; do
    [[ $file =~ ^$crate/src/((($groups)/)?[a-z0-9_]+)\.rs$ ]] && modules+=("${BASH_REMATCH[1]}")
  done
  # `api`, `app` and `options` know all features, so importing one of them imports all.
  features=$(printf '%s\n' "${modules[@]}" | grep -vxE "$groups" | grep -vxF "$(printf '%s\n' "${@:2}")")$'\napi\napp\noptions'
  complain "$crate: only api, app, options and lib import a feature other than their own" "$(
    for file in "${without_test_files[@]}"; do
      [[ $file =~ ^$crate/src/((($groups)/)?[a-z0-9_]+) ]] || continue
      module=${BASH_REMATCH[1]}
      [[ $module =~ ^(api|app|options|lib)$ ]] && continue
      imports "$file" "$crate/src" "$(grep -vx "$module" <<<"$features")"
    done
  )"
}
# Prints the lines of a file that name one of these modules, by a path that begins with `crate` or `super`.
imports() { # FILE SOURCE_DIRECTORY MODULES, as in `fleet/registry`, one in each line
  local path=${1#"$2"/} directory supers members patterns=()
  directory=$(dirname "$path") supers=super::
  # Each directory above the file is one more `super` away, and can be named from the root, too.
  while true; do
    if [ "$directory" = . ]; then members=$3; else members=$(sed -n "s|^$directory/||p" <<<"$3"); fi
    [ -z "$members" ] || patterns+=("(^|[^:])$supers$(any_of "$members")")
    [ "$directory" != . ] || break
    directory=$(dirname "$directory") supers+=super::
  done
  patterns+=("\\bcrate::$(any_of "$3")")
  without_tests "$1" | matching "$(IFS='|' && echo "${patterns[*]}")"
}
# Prints a pattern for the paths of these modules, also inside the braces of a `use`.
any_of() { # MODULES
  local in_braces='(\\{(.*, )?)?'
  echo "($(sed -e "s|/|::$in_braces|g" -e "s|^|$in_braces|" <<<"$1" | paste -sd '|'))\\b"
}
check_features principal "${principal_common[@]}"
check_features agent "${agent_common[@]}"
# Otherwise, the check above would not see which member of a group is used.
mapfile -t sides < <(printf '%s\n' "${without_test_files[@]}" | grep -E '^(principal|agent)/src/')
complain 'an import names the member of a group in its first line, and the group itself imports nothing' "$(
  without_tests "${sides[@]}" | matching "use (crate|super)::($groups)(;|::\\{\$)|^[a-z]+/src/($groups)\\.rs:[0-9]+:(pub[^ ]* )?use "
)"

# Code that two commands need belongs in `operator` or `daemon`. `reference` is a test of all commands.
commands=$(basename -s .rs cli/src/command/*.rs | sed 's|^|command/|')
complain 'cli: a command imports no other command' "$(
  for file in "${without_test_files[@]}"; do
    [[ $file =~ ^cli/src/(command/[a-z_]+) && ${BASH_REMATCH[1]} != command/reference ]] || continue
    imports "$file" cli/src "$(grep -vx "${BASH_REMATCH[1]}" <<<"$commands")"
  done
)"

# The crates that link to the model's clippy.toml must do no I/O.
io_crates='tokio|futures|kube|tonic|hyper|axum|redis|rustix|tiphys-(core|net|kube|sync|admin|proto)'
complain 'a crate without I/O depends on no runtime and no client' "$(
  for settings in shared/*/clippy.toml; do
    grep -HE "^($io_crates)(-util)?[. ]" "${settings%/*}/Cargo.toml" || [ $? -eq 1 ]
  done
)"

# Rules that only one side has stay in their feature, where the compiler cannot keep I/O from them. Such a module says in its comment
# that it is "Pure." or does "no I/O". That holds for the files of its directory, too.
pure=()
for file in "${sides[@]}"; do
  if [[ ${#pure[@]} -gt 0 && $file = "$pure_directory"/* ]]; then
    pure+=("$file")
  elif sed -n 's|^//! ||p' "$file" | paste -sd ' ' | grep -E '\bPure\.|\b[Nn]o I/O' >/dev/null; then
    pure+=("$file") pure_directory=${file%.rs}
  fi
done
complain 'a pure module awaits nothing, and uses no client, file or clock' "$(
  # tokio's Instant is only a value, as long as the caller reads the clock.
  without_tests "${pure[@]}" | sed -E 's|[: ]//[/!]? .*||; s|tokio::time::Instant\b|Instant|g' |
    matching '\.await\b|\b(tokio|fs)::|\bkube::.*\b(Api|Client|runtime)\b|::now\b|\.elapsed\(\)'
)"

mapfile -t product < <(printf '%s\n' "${without_test_files[@]}" | grep -E '^(agent|principal|shared|cli)/(.*/)?src/')
complain "Argo CD's status is read through the views of shared/model/src/argocd" \
  "$(without_tests "${product[@]}" | matching '"(operationState|Healthy|Synced)"' | grep -vE '^(shared/model|cli/src/demo)' || true)"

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
  grep -rhoE '"tiphys\.io/[a-z-]+"' {shared/*,principal,agent,cli,addons/runner,addons/runner/keeper,addons/catalog}/src |
    tr -d '"' | unlisted docs/src/objects.md
)"
complain 'docs/src/protocol.md lists every feature' "$(feature_names | unlisted docs/src/protocol.md)"

# `--log-level` names modules in strings, so a moved module would silently lose its level.
complain 'the modules that shared/core/src/process/options/logging.rs names exist' "$(
  grep -oE '"tiphys_[a-z_]+::[a-z_:]+"\)' shared/core/src/process/options/logging.rs | tr -d '")' | while read -r module; do
    path=$(sed -E 's|^tiphys_([a-z]+)::|\1/src/|; s|::|/|g' <<<"$module").rs
    [ -f "$path" ] || [ -f "shared/$path" ] || echo "$module"
  done
)"

exit "$wrong"
