"""Changes a cluster's services from another host, over TLS, with the client that client.py uses.

Arguments: the member's address with its admin port, a backend, and the secrets of the tokens `ci` and `monitor`.
The working directory has the member's certificate and token file.
"""

import ssl
import sys
from pathlib import Path

import httpx
from phalanx_client import AuthenticatedClient, Client
from phalanx_client.api.actions import drain, reload, undrain
from phalanx_client.api.catalog import apply, export, get_service, put_backend, put_service, remove_backend, remove_service
from phalanx_client.api.member import health, members, services
from phalanx_client.models import (
    BackendDefinition,
    ChangeKind,
    Done,
    EditResult,
    Health,
    Members,
    Order,
    Problem,
    Reload,
    ServiceDefinition,
    ServiceDefinitions,
    Services,
    ServiceSource,
)

address, backend, writer_secret, reader_secret = sys.argv[1:]
tls = ssl.create_default_context(cafile="admin.crt")


def with_token(secret: str) -> AuthenticatedClient:
    return AuthenticatedClient(f"https://{address}", token=secret, verify_ssl=tls, raise_on_unexpected_status=True)


def refusal(answer: object) -> int:
    assert isinstance(answer, Problem), answer
    return answer.status


def changes(answer: object) -> list[ChangeKind]:
    assert isinstance(answer, EditResult) and not answer.lagging, answer
    return [change.kind for change in answer.changes]


def sources(client: Client | AuthenticatedClient) -> dict[str, ServiceSource]:
    found = services.sync(client=client)
    assert isinstance(found, Services), found
    return {service.name: service.source for service in found.services}


writer, reader = with_token(writer_secret), with_token(reader_secret)
anonymous = Client(f"https://{address}", verify_ssl=tls)
plain = AuthenticatedClient(f"http://{address}", token=writer_secret)
other_member = Client("http://127.0.0.1:7980")
shop = ServiceDefinition.from_dict({"name": "shop", "address": "192.0.2.9", "port": 443, "protocol": "tcp", "method": "l2"})
document = ServiceDefinitions(service=[shop])

# Only /healthz works without a token or without TLS, and only a read-write token changes anything.
assert isinstance(health.sync(client=anonymous), Health) and isinstance(health.sync(client=plain), Health)
assert refusal(services.sync(client=anonymous)) == 401
assert [refusal(apply.sync(client=client, body=document)) for client in (anonymous, reader, plain)] == [401, 403, 403]
assert changes(apply.sync(client=writer, body=document, dry_run=True)) == [ChangeKind.ADDED]
assert sources(reader) == {"web": ServiceSource.FILE}

# An applied service is in force on the other member when the response arrives.
catalog_tag = export.sync_detailed(client=reader).headers["etag"]
assert changes(apply.sync(client=writer, body=document, if_match=catalog_tag, author="alice")) == [ChangeKind.ADDED]
assert sources(other_member) == {"web": ServiceSource.FILE, "shop": ServiceSource.API}
assert refusal(apply.sync(client=writer, body=document, if_match=catalog_tag)) == 412
assert changes(apply.sync(client=writer, body=export.sync(client=reader), prune=True)) == []
assert refusal(put_service.sync("shop", client=writer, body=shop, if_none_match="*")) == 412

service_tag = get_service.sync_detailed("shop", client=reader).headers["etag"]
added = put_backend.sync("shop", backend, client=writer, body=BackendDefinition(weight=5), if_match=service_tag)
assert changes(added) == [ChangeKind.UPDATED]
stored = get_service.sync("shop", client=other_member)
assert isinstance(stored, ServiceDefinition)
assert [(known.address, known.weight) for known in stored.backend] == [(backend, 5)]
assert refusal(remove_backend.sync("shop", backend, client=writer, if_match=service_tag)) == 412

invalid = put_backend.sync("shop", backend, client=writer, body=BackendDefinition(weight=70_000))
assert refusal(invalid) == 422 and [error.field for error in invalid.errors] == ["service.backend.weight"], invalid

# A client that sends all of an oversized body, with or without its length, still receives the problem.
padding = b" " * 17_000_000
for content in (padding, iter([padding])):
    response = writer.get_httpx_client().post("/v1/services", content=content)
    assert refusal(Problem.from_dict(response.json())) == 413


def interrupted_upload():
    yield padding[:8_000_000]
    assert httpx.get(f"http://{address}/healthz").status_code == 200
    yield b'{"service": []}'


assert writer.get_httpx_client().post("/v1/services", content=interrupted_upload(), timeout=60).status_code == 200

assert isinstance(drain.sync(client=writer, body=Order(service="web", backend=backend)), Done)
assert isinstance(undrain.sync(client=writer, body=Order(service="web", backend=backend)), Done)
assert changes(remove_backend.sync("shop", backend, client=writer)) == [ChangeKind.UPDATED]
assert changes(remove_service.sync("shop", client=writer)) == [ChangeKind.REMOVED]
assert sources(other_member) == {"web": ServiceSource.FILE}

# A reload with a bad token file keeps the old tokens. A good one revokes a token, also on its open connection.
Path("tokens").write_text(f"ci read-write {writer_secret}\nmonitor {reader_secret}\n")
refused = reload.sync(client=writer)
assert isinstance(refused, Reload) and not refused.applied and "tokens:2: admin.token_file" in refused.errors[0], refused
assert isinstance(members.sync(client=reader), Members)
Path("tokens").write_text(f"ci read-write {writer_secret}\n")
applied = reload.sync(client=writer)
assert isinstance(applied, Reload) and applied.applied, applied
assert refusal(members.sync(client=reader)) == 401
