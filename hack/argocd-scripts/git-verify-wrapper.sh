#!/bin/sh
# From Argo CD 3.5 on, the repo-server runs a script of this name for each commit, and only Argo CD's own image has one. It has to
# print the commit's signature, and the commits of the tests have none.
exit 0
