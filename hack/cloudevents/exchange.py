"""Sends and receives messages between two clusters with the CloudEvents SDK for Python, in both modes of the HTTP binding.

Usage: exchange.py URL TOKEN SINK_PORT

URL is that of the agent `shop`. The agents `shop` and `store` both have their sink at SINK_PORT, with their name as the path.
"""

import http.server
import queue
import sys
import threading
import urllib.error
import urllib.request

from cloudevents.conversion import to_binary, to_structured
from cloudevents.http import CloudEvent, from_http

url, token, sink_port = sys.argv[1:]
received = {"/shop": queue.Queue(), "/store": queue.Queue()}
modes = {"binary": to_binary, "structured": to_structured}
opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))


class Sink(http.server.BaseHTTPRequestHandler):
    """Records each event, and answers it in the mode that its subject names."""

    def do_POST(self):
        event = from_http(dict(self.headers), self.rfile.read(int(self.headers.get("content-length", 0))))
        received[self.path].put(event)
        attributes = {"type": "confirmed", "source": self.path, "subject": event["subject"]}
        headers, body = modes[event["subject"]](CloudEvent(attributes, {"of": event["id"]}))
        self.send_response(200)
        for name, value in {**headers, "content-length": len(body)}.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body)


def post(event, token):
    headers, body = modes[event["subject"]](event)
    request = urllib.request.Request(f"{url}/agents/store", body, {**headers, "authorization": f"Bearer {token}"})
    try:
        return opener.open(request, timeout=60).status
    except urllib.error.HTTPError as error:
        return error.code


server = http.server.ThreadingHTTPServer(("127.0.0.1", int(sink_port)), Sink)
threading.Thread(target=server.serve_forever, daemon=True).start()

for mode in modes:
    attributes = {"type": "sold", "source": "/till", "subject": mode, "datacontenttype": "application/json", "till": "7"}
    sent = CloudEvent(attributes, {"item": "Käse", "count": 2})
    assert post(sent, "wrong") == 401
    assert post(CloudEvent({**attributes, "tiphyssender": "hq"}, {}), token) == 400
    assert post(sent, token) == 202

    event = received["/store"].get(timeout=60)
    assert event.data == sent.data, event
    assert all(event[name] == sent[name] for name in sent), event
    assert event["tiphyssender"] == "shop", event

    answer = received["/shop"].get(timeout=60)
    assert (answer["type"], answer["tiphyssender"], answer.data) == ("confirmed", "store", {"of": sent["id"]}), answer
