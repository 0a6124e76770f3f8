# Writes each sh block of a page to FOLDER/NUMBER-KIND.sh, if its heading matches; all match an empty pattern.
# A comment before a block names its kind; the default is `once`.
#
#   awk -v folder=FOLDER -v headings=PATTERN -f hack/blocks.awk PAGE
BEGIN { inside = (headings == "") }
/^## / { inside = ($0 ~ "^## " headings) }
!inside { next }
/^<!-- (terminals|until|paste|elsewhere|pods) -->$/ { kind = $2; next }
/^```sh$/ { file = sprintf("%s/%02d-%s.sh", folder, ++blocks, kind ? kind : "once"); kind = ""; writing = 1; next }
/^```$/ { writing = 0; next }
writing { print > file }
