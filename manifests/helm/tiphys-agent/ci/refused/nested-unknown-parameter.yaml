# adress
params: {agent: {mode: managed, server: {adress: principal.example.com}}}
