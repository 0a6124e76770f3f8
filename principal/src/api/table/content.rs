//! The bodies of requests and answers. That of an answer follows from the return type of its handler.

use axum::Json;
use axum::response::Response;
use schemars::{JsonSchema, Schema, SchemaGenerator};

/// [`JsonSchema::json_schema`] of some type. Schemas are built only when the OpenAPI document is requested.
pub(in crate::api) type SchemaFn = fn(&mut SchemaGenerator) -> Schema;

#[derive(Clone, Copy)]
pub(in crate::api) enum Content {
    Json(SchemaFn),
    /// A media type without a schema.
    Media(&'static str),
}

/// The return type of a handler.
pub(in crate::api) trait Answer {
    /// `None` if the type does not tell, so that the row has to.
    const CONTENT: Option<Content>;
}

impl<T: JsonSchema> Answer for Json<T> {
    const CONTENT: Option<Content> = Some(Content::Json(T::json_schema));
}

impl<T: Answer, E> Answer for Result<T, E> {
    const CONTENT: Option<Content> = T::CONTENT;
}

impl Answer for Response {
    const CONTENT: Option<Content> = None;
}

/// A handler that takes the tuple `Extractors` and returns an [`Answer`].
pub(in crate::api) trait Typed<Extractors> {
    const CONTENT: Option<Content>;
}

macro_rules! typed {
    ($(($($extractor:ident),*))*) => {$(
        impl<F, R, $($extractor),*> Typed<($($extractor,)*)> for F
        where
            F: FnOnce($($extractor),*) -> R,
            R: Future<Output: Answer>,
        {
            const CONTENT: Option<Content> = <R::Output as Answer>::CONTENT;
        }
    )*};
}

typed!(()(A)(A, B)(A, B, C)(A, B, C, D)(A, B, C, D, E));
