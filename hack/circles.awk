# Reads all Rust sources, and prints the folders of each crate that import each other in a circle, with an example of each
# import between them.
#
# A folder is a module with all its files: any module directly below the root of its crate, and deeper ones that have
# several files. The members of a group, whose path matches the variable `groups`, count as if they stood in its place.
# In the model, whose types refer to each other, only modules with several files are folders.
#
# An import counts between the two folders that have the same parent. It is any path that begins with
# `crate`, `super` or `self`. Names that a module imports or exports again are followed to the module that has them. Tests
# in the sources do not count.

FNR == 1 { finish(); start(FILENAME) }
/^#\[cfg\(test\)\]/ { is_test = 1; next }
is_test { if (/^}/ || /^[^ ].*;$/) is_test = 0; next }
{ sub(/^ *\/\/.*/, ""); text = text " " $0 }
END {
  finish()
  for (n = 1; n <= imports; n++) connect(source[n], target[n])
  report()
}

# The module of a file is its path: "principal::ha::standby::link".
function start(file) {
  is_test = 0
  text = ""
  sub(/^addons\/runner\/keeper\//, "keeper/", file)
  sub(/^(shared|addons)\//, "", file)
  sub(/\.rs$/, "", file)
  sub(/\/src\//, "/", file)
  sub(/\/(lib|main)$/, "", file)
  gsub(/\//, "::", file)
  module = file
  is_module[module] = 1
  file = ungrouped(file)
  sub(/::[^:]*$/, "", file)
  has_files[file] = 1
}

function finish() {
  gsub(/[ \t]+/, " ", text)
  gsub(/ ?:: ?/, "::", text)
  rest = text
  while (match(rest, /(^|[^A-Za-z0-9_:$])(crate|super|self|use [a-z_]+)::/)) {
    is_use = substr(rest, RSTART, RLENGTH) ~ /use / || substr(rest, 1, RSTART) ~ /use $/
    rest = substr(rest, RSTART)
    sub(/^[^a-z]/, "", rest)
    if (sub(/^use /, "", rest) && rest !~ /^(crate|super|self)::/) rest = "self::" rest
    tree("", is_use)
  }
}

# Reads a path or a tree of paths from `rest`, and records each.
function tree(path, is_use,   name) {
  if (sub(/^ ?\{ ?/, "", rest)) {
    while (rest != "" && !sub(/^ ?\}/, "", rest)) {
      tree(path, is_use)
      sub(/^ ?,? ?/, "", rest)
    }
    return
  }
  if (!match(rest, /^ ?(r#)?[A-Za-z0-9_*]+/)) { rest = substr(rest, 2); return }
  name = substr(rest, 1, RLENGTH)
  rest = substr(rest, RLENGTH + 1)
  gsub(/^ |r#/, "", name)
  if (sub(/^::/, "", rest)) { tree(path name "::", is_use); return }
  path = absolute(path name)
  if (is_use) {
    if (match(rest, /^ as [A-Za-z0-9_]+/)) {
      name = substr(rest, 5, RLENGTH - 4)
      rest = substr(rest, RLENGTH + 1)
    }
    if (path != module "::" name) alias[module "::" name] = path
  }
  source[++imports] = module
  target[imports] = path
}

function absolute(path,   at) {
  at = module
  if (sub(/^crate::/, "", path)) at = root(module)
  sub(/^self::/, "", path)
  while (sub(/^super::/, "", path)) sub(/::[^:]*$/, "", at)
  sub(/::self$/, "", path)
  return at "::" path
}

# The crate of a module. Each folder of integration tests is one.
function root(path) {
  if (match(path, /^[a-z]+::(tests|bin)::[a-z_]+/)) return substr(path, 1, RLENGTH)
  sub(/::.*/, "", path)
  return path
}

# The module that has the item.
function resolve(path,   names, count, at, n, next_at, hops) {
  for (hops = 0; hops < 8; hops++) {
    count = split(path, names, "::")
    at = names[1]
    for (n = 2; n <= count; n++) {
      next_at = at "::" names[n]
      if (next_at in alias && !(next_at in is_module)) break
      if (!(next_at in is_module) && at in is_module) return at
      at = next_at
    }
    if (n > count) return at
    path = alias[next_at]
    for (n++; n <= count; n++) path = path "::" names[n]
  }
  return at
}

# The module with `path` in it that is directly below `parent`, if it is a folder.
function folder(path, parent) {
  if (path == parent) return ""
  path = substr(path, length(parent) + 3)
  sub(/::.*/, "", path)
  path = parent "::" path
  return (parent == root(path) && parent != "model") || path in has_files ? path : ""
}

# Joins a member's name to its group's: "principal::ha::standby::link" becomes "principal::ha/standby::link".
function ungrouped(path) {
  return match(path, groups) ? substr(path, 1, RLENGTH - 2) "/" substr(path, RLENGTH + 1) : path
}

function connect(from, to,   parent, a, b) {
  from = ungrouped(from)
  to = ungrouped(resolve(to))
  if (root(from) != root(to)) return
  for (parent = from; index(to "::", parent "::") != 1; ) sub(/::[^:]*$/, "", parent)
  a = folder(from, parent)
  b = folder(to, parent)
  if (a == "" || b == "") return
  node[a] = node[b] = 1
  reach[a, b] = 1
  if (!((a, b) in example)) example[a, b] = from " imports " to
}

function report(   a, b, c, line) {
  for (b in node) for (a in node) if ((a, b) in reach) for (c in node) if ((b, c) in reach) reach[a, c] = 1
  for (a in node) {
    if (!((a, a) in reach) || a in shown) continue
    line = ""
    delete circle
    for (b in node) if ((a, b) in reach && (b, a) in reach) { line = line " " b; circle[b] = shown[b] = 1 }
    print "circle:" line
    for (b in circle) for (c in circle) if ((b, c) in example) print "  " example[b, c]
  }
}
