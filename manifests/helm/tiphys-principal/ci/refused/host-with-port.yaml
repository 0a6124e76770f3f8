# /host
host: principal.example.com:443
