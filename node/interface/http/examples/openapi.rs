//! Prints the OpenAPI document without a running daemon.

fn main() {
    println!("{}", pollux_http::openapi_document());
}
