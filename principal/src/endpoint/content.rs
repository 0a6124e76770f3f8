//! Describes the bodies of requests and responses for the OpenAPI document. A response's follows from its handler's return type.

use axum::Json;
use axum::response::Response;
use schemars::{JsonSchema, Schema, SchemaGenerator};

/// The function [`JsonSchema::json_schema`] of some type. Rows keep the function, so that schemas are built only when the
/// OpenAPI document is requested.
pub(crate) type SchemaFn = fn(&mut SchemaGenerator) -> Schema;

/// The type of a request or response body in the OpenAPI document: JSON with a schema, or only a media type.
#[derive(Clone, Copy)]
pub(crate) enum Content {
    Json(SchemaFn),
    /// A media type without a schema.
    Media(&'static str),
}

/// A type that handlers return, and the body that it stands for.
pub(crate) trait HandlerOutput {
    /// The type of the response body, or `None` if the Rust type does not tell it, so that the row has to.
    const CONTENT: Option<Content>;
}

impl<T: JsonSchema> HandlerOutput for Json<T> {
    const CONTENT: Option<Content> = Some(Content::Json(T::json_schema));
}

impl<T: HandlerOutput, E> HandlerOutput for Result<T, E> {
    const CONTENT: Option<Content> = T::CONTENT;
}

impl HandlerOutput for Response {
    const CONTENT: Option<Content> = None;
}

/// A handler function that returns a [`HandlerOutput`], and so tells the type of its response body. `Extractors` is the tuple of its
/// argument types.
pub(crate) trait Typed<Extractors> {
    const CONTENT: Option<Content>;
}

/// Implements [`Typed`] for async functions, once for each given list of arguments.
macro_rules! typed {
    ($(($($extractor:ident),*))*) => {$(
        impl<F, R, $($extractor),*> Typed<($($extractor,)*)> for F
        where
            F: FnOnce($($extractor),*) -> R,
            R: Future<Output: HandlerOutput>,
        {
            const CONTENT: Option<Content> = <R::Output as HandlerOutput>::CONTENT;
        }
    )*};
}

typed!(()(A)(A, B)(A, B, C)(A, B, C, D)(A, B, C, D, E)(A, B, C, D, E, G)(A, B, C, D, E, G, H));
