"""The calls of py-consul: calls.py HOST:PORT TOKEN. They leave nothing behind."""

import sys

import consul
import requests

address, token = sys.argv[1:]
host, port = address.split(":")
client = consul.Consul(host=host, port=int(port), token=token)
# py-consul sends no token with some calls below /v1/agent.
client.http.session.headers["X-Consul-Token"] = token


def same(found, expected):
    assert found == expected, f"{found!r} is not {expected!r}"


def get(path):
    """A request that py-consul has no call for, with the token as Spring sends it."""
    return requests.get(f"http://{address}/v1/{path}&token={token}", timeout=60)


same(client.agent.self()["Config"]["Datacenter"], "edge-1")
assert "blue" in client.catalog.services()[1]["web"]
index, instances = client.health.service("web", passing=True, tag="blue")
same([it["Service"]["Port"] for it in instances], [8080, 8080])
same(len(client.health.service("web", index=index, wait="100ms")[1]), 2)

same(client.agent.service.register("tmp-py", port=81, tags=["a"], check=consul.Check.ttl("1h")), True)
same(client.agent.services()["tmp-py"]["Tags"], ["a"])
same(client.health.service("tmp-py", passing=True)[1], [])
same(len(get("health/service/tmp-py?passing=false").json()), 1)
same(client.agent.check.ttl_pass("service:tmp-py"), True)
index, checks = client.health.checks("tmp-py")
if checks[0]["Status"] != "passing":
    checks = client.health.checks("tmp-py", index=index, wait="55s")[1]
same([(it["CheckID"], it["Status"]) for it in checks], [("service:tmp-py", "passing")])
same(client.agent.service.deregister("tmp-py"), True)

same(client.kv.get("py/a")[1], None)
missing = get("kv/py/?recurse")
same((missing.status_code, missing.content), (404, b""))
same(client.kv.put("py/a", "grüße", flags=7), True)
key = client.kv.get("py/a")[1]
same((key["Value"].decode(), key["Flags"]), ("grüße", 7))
same([client.kv.put("py/a", value, cas=key["ModifyIndex"]) for value in ("second", "third")], [True, False])
same(get("kv/py/a?raw").content, b"second")
same(client.kv.put("py/b/empty", None), True)
same([it["Value"] for it in client.kv.get("py/", recurse=True)[1]], [b"second", None])
same(client.kv.get("py/", keys=True, separator="/")[1], ["py/a", "py/b/"])
same(client.kv.delete("py/", recurse=True), True)
same(client.kv.get("py/", recurse=True)[1], None)
