"""A gRPC server with a unary and a bidirectional method. Messages are raw bytes."""

import os
from concurrent.futures import ThreadPoolExecutor

import grpc


def greet(name, context):
    if not name:
        context.abort(grpc.StatusCode.INVALID_ARGUMENT, "the name is empty")
    return b"Hello, " + name


methods = {
    "Greet": grpc.unary_unary_rpc_method_handler(greet),
    "GreetAll": grpc.stream_stream_rpc_method_handler(lambda names, context: (greet(name, context) for name in names)),
}
server = grpc.server(ThreadPoolExecutor(4), [grpc.method_handlers_generic_handler("Greeter", methods)])
server.add_insecure_port(f"0.0.0.0:{os.environ['PORT']}")
server.start()
server.wait_for_termination()
