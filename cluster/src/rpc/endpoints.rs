//! The table that finds the handler of an encoded request.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use heliograph_transport::BoxFuture;

use super::{Call, Request, encode_response, report_protocol_error, split_request};

/// Returns the component of a node `N` that handles a request, or `None` to reject the request.
pub(crate) type Locate<N, H> = fn(&N) -> Option<&H>;

type Response = BoxFuture<'static, Option<Bytes>>;

/// A function that decodes the fields of a request, handles it and encodes the response.
type Serve<N> = dyn Fn(Arc<N>, Call, Bytes) -> Response + Send + Sync;

/// The requests that a node `N` serves, by name.
pub(crate) struct Endpoints<N>(pub(crate) BTreeMap<&'static str, Endpoint<N>>);

/// The functions for one type of request.
pub(crate) struct Endpoint<N> {
    serve: Box<Serve<N>>,
    /// Runs the decoders of the request and of its response on arbitrary bytes.
    #[cfg(any(test, fuzzing))]
    pub(crate) fuzz: fn(&[u8]),
}

impl<N: Send + Sync + 'static> Endpoints<N> {
    pub(crate) fn new() -> Self {
        Self(BTreeMap::new())
    }

    /// Serves requests of type `R` with the component that `locate` returns.
    pub(crate) fn add<R: Request>(&mut self, locate: Locate<N, R::Handler>) {
        let serve = move |node: Arc<N>, call, fields: Bytes| -> Response {
            Box::pin(async move {
                let request: R = rmp_serde::from_slice(&fields)
                    .inspect_err(|_| report_protocol_error(R::NAME, "cannot decode the request"))
                    .ok()?;
                let response = request.handle(locate(&node)?, call).await?;
                Some(encode_response::<R>(&response))
            })
        };
        let endpoint = Endpoint {
            serve: Box::new(serve),
            #[cfg(any(test, fuzzing))]
            fuzz: crate::fuzz::request_fields::<R>,
        };
        assert!(self.0.insert(R::NAME, endpoint).is_none(), "two requests are named {}", R::NAME);
    }

    /// Handles an encoded request, and returns the encoded response.
    pub(crate) fn serve(&self, node: &Arc<N>, call: Call, request: &Bytes) -> Response {
        if let Some((name, fields)) = split_request(request)
            && let Some(endpoint) = self.0.get(name)
        {
            return (endpoint.serve)(Arc::clone(node), call, request.slice_ref(fields));
        }
        report_protocol_error("unknown", "unknown request name or version");
        Box::pin(std::future::ready(None))
    }
}
