"""A gRPC server whose health service reports one status for the service `a.B`. Arguments: STATUS PLAIN TLS KEY CERT."""

import sys
from concurrent.futures import ThreadPoolExecutor

import grpc

status, plain, tls, key, certificate = sys.argv[1:]


def check(request, context):
    if request != b"\x0a\x03a.B":
        context.abort(grpc.StatusCode.NOT_FOUND, "unknown service")
    return bytes([0x08, int(status)])


handler = grpc.method_handlers_generic_handler("grpc.health.v1.Health", {"Check": grpc.unary_unary_rpc_method_handler(check)})
server = grpc.server(ThreadPoolExecutor(2), [handler])
server.add_insecure_port(plain)
with open(key, "rb") as key_file, open(certificate, "rb") as certificate_file:
    server.add_secure_port(tls, grpc.ssl_server_credentials([(key_file.read(), certificate_file.read())]))
server.start()
server.wait_for_termination()
