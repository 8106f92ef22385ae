//! Tests the request proxy, which balances single requests between tasks.

mod grpc;
mod http;
