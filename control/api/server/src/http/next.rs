//! Passes a request from one middleware function to the next. `routing/router.rs` defines their order.

use axum::extract::Request;
use axum::response::{IntoResponse, Response};
use futures_util::FutureExt;
use futures_util::future::BoxFuture;

/// The stages that follow a middleware function, including the route's handler.
///
/// This type replaces axum's `Next`. Each axum layer clones all inner layers and their state for every request, so the
/// cost grows with the square of the number of layers. These stages borrow their state instead.
pub struct Next<'a>(Box<dyn FnOnce(Request) -> BoxFuture<'a, Response> + Send + 'a>);

impl<'a> Next<'a> {
    /// Wraps a function that serves a request.
    pub fn new<F>(serve: impl FnOnce(Request) -> F + Send + 'a) -> Self
    where
        F: Future<Output: IntoResponse + 'a> + Send + 'a,
    {
        Self(Box::new(|request| {
            serve(request).map(IntoResponse::into_response).boxed()
        }))
    }

    /// Passes `request` to the remaining stages.
    pub fn run(self, request: Request) -> BoxFuture<'a, Response> {
        self.0(request)
    }
}
