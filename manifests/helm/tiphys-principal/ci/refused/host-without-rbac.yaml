# host needs rbac.create
host: principal.example.com
rbac: {create: false}
