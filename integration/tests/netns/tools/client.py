"""Queries a member and drains a backend, with a client that openapi-python-client generated from its /openapi.json.

Arguments: the member's Unix socket, the VIP with its port, and a backend.
"""

import sys

import httpx
from phalanx_client import Client
from phalanx_client.api.actions import drain, undrain, weight
from phalanx_client.api.member import changes, explain, health, members, metrics_text, services
from phalanx_client.models import BackendHealth, Changes, Done, Explain, Health, Members, Order, Problem, Services

socket, service, backend = sys.argv[1:]

read_only = Client(base_url="http://127.0.0.1:7980", raise_on_unexpected_status=True)
read_write = Client(
    base_url="http://localhost",
    httpx_args={"transport": httpx.HTTPTransport(uds=socket)},
    raise_on_unexpected_status=True,
)

# Reads work on both listeners.
for client in (read_only, read_write):
    seen = members.sync(client=client)
    assert isinstance(seen, Members)
    assert [member.id for member in seen.members] == [1, 2]
    assert all(member.liveness == "alive" and not member.overridden for member in seen.members)

found = services.sync(client=read_only)
assert isinstance(found, Services)
assert backend in [known.address for known in found.services[0].backends]
assert all(known.health is BackendHealth.HEALTHY for known in found.services[0].backends)

history = changes.sync(client=read_only)
assert isinstance(history, Changes)
assert history.changes[0].number == 1

state = health.sync(client=read_only)
assert isinstance(state, Health)
assert state.ready

why = explain.sync(client=read_only, src="198.51.100.7:1234", dst=service)
assert isinstance(why, Explain)
assert why.service == "web"
assert why.owner in (1, 2)
assert why.recorded_backend is None

assert "phalanx_members" in (metrics_text.sync(client=read_only) or "")

# Errors are typed too.
wrong = explain.sync(client=read_only, src="nobody", dst=service)
assert isinstance(wrong, Problem)
assert (wrong.status, wrong.parameter) == (400, "src")
assert "198.51.100.7:1234" in wrong.detail

# Only the Unix socket accepts actions.
refused = drain.sync(client=read_only, body=Order(backend=backend))
assert isinstance(refused, Problem)
assert refused.status == 403

done = drain.sync(client=read_write, body=Order(backend=backend, for_ms=60_000, author="client.py"))
assert isinstance(done, Done)
assert not done.warnings
found = services.sync(client=read_write)
assert isinstance(found, Services)
drained = next(known for known in found.services[0].backends if known.address == backend)
assert drained.drain
assert drained.overridden
assert drained.overridden.author == "client.py"

done = undrain.sync(client=read_write, body=Order(backend=backend, author="client.py"))
assert isinstance(done, Done)

unknown = weight.sync(client=read_write, body=Order(backend="10.9.9.9", weight=50))
assert isinstance(unknown, Problem)
assert (unknown.status, unknown.parameter) == (404, "backend")
