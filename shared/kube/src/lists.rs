//! Lists, and the objects of watch events. If a text cannot be read as a whole, each object is read by itself, so that one
//! bad object hides no other.
//!
//! An API server accepts objects with 10,000 levels, and `serde_json` refuses those with 128 or more.

use std::collections::BTreeMap;

use futures::AsyncReadExt as _;
use kube::api::ListParams;
use kube::core::metadata::ListMeta;
use kube::core::watch::Bookmark;
use kube::core::{ObjectMeta, Request, Status, request};
use kube::{Api, Resource};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::from_str;
use serde_json::value::RawValue;
use tiphys_model::Object;

/// An object that the API server has, but that this process cannot parse, because it is nested too deeply or malformed. This
/// has nothing to do with permissions.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{} cannot be read: {reason}", place(object))]
pub struct Unreadable {
    /// A stand-in for the object, which has only its name, namespace, UID, resource version and annotations.
    pub object: Object,
    pub reason: String,
}

/// Returns `namespace/name`, or only the name for an object without a namespace.
fn place(object: &Object) -> String {
    let name = object.metadata.name.as_deref().unwrap_or_default();
    match &object.metadata.namespace {
        Some(namespace) => format!("{namespace}/{name}"),
        None => name.to_owned(),
    }
}

/// An object of a list or a watch, or the reason why it cannot be parsed.
pub type Item<K> = Result<K, Unreadable>;

pub(crate) struct Page<K> {
    pub(crate) metadata: ListMeta,
    pub(crate) items: Vec<Item<K>>,
}

/// The number of objects that is requested in one page of a list.
const PAGE: u32 = 500;

type ListRequest = fn(&Request, &ListParams) -> Result<http::Request<Vec<u8>>, request::Error>;

/// Lists all objects that `selection` selects, page by page. An object that cannot be parsed does not fail the list, but is
/// returned in it as an `Unreadable`.
///
/// # Errors
/// Fails if the API server is unavailable or refuses.
pub async fn list_all<K>(
    api: &Api<K>,
    selection: ListParams,
) -> Result<Vec<Result<K, Unreadable>>, kube::Error>
where
    K: Resource + Clone + DeserializeOwned,
{
    let page = |params| async move {
        let Page { metadata, items } = request_page(api, &params).await?;
        Ok((metadata, items))
    };
    let (items, _version) = all_pages(selection, page).await?;
    Ok(items)
}

/// Lists all objects that `selection` selects, but parses only the fields that `T` has. Other fields are skipped, however
/// deeply they are nested. Returns the objects and the resource version of the list.
///
/// `request` is [`Request::list`], or [`Request::list_metadata`] if the metadata is enough.
///
/// # Errors
/// Fails if the API server is unavailable or refuses.
pub async fn list_fields<K: Resource + Clone, T: DeserializeOwned>(
    api: &Api<K>,
    selection: ListParams,
    request: ListRequest,
) -> Result<(Vec<T>, u64), kube::Error> {
    let page = |params| async move {
        let page = request(&Request::new(api.resource_url()), &params).map_err(kube::Error::BuildRequest)?;
        let Fields { metadata, items } = api.clone().into_client().request(page).await?;
        Ok((metadata, items.unwrap_or_default()))
    };
    all_pages(selection, page).await
}

/// Requests one page after the other. Returns all items and the version of the list.
async fn all_pages<T, F: Future<Output = Result<(ListMeta, Vec<T>), kube::Error>>>(
    mut selection: ListParams,
    request: impl Fn(ListParams) -> F,
) -> Result<(Vec<T>, u64), kube::Error> {
    let mut all = Vec::new();
    selection.limit = Some(PAGE);
    loop {
        let (metadata, items) = request(selection.clone()).await?;
        all.extend(items);
        selection.continue_token = metadata.continue_.filter(|next| !next.is_empty());
        if selection.continue_token.is_none() {
            let version = metadata.resource_version.and_then(|version| version.parse().ok());
            return Ok((all, version.unwrap_or_default()));
        }
    }
}

/// The response to a list request. `T` decides how much of each object is parsed.
#[derive(Deserialize)]
struct Fields<T> {
    metadata: ListMeta,
    /// The objects. The API server writes `null` instead of an empty list if only metadata was requested.
    items: Option<Vec<T>>,
}

pub(crate) async fn request_page<K>(api: &Api<K>, params: &ListParams) -> Result<Page<K>, kube::Error>
where
    K: Resource + Clone + DeserializeOwned,
{
    let request = Request::new(api.resource_url()).list(params);
    let text = api.clone().into_client().request_text(request.map_err(kube::Error::BuildRequest)?).await?;
    page(&text).map_err(kube::Error::SerdeError)
}

/// Like [`request_page`], but returns `None` if the response is longer than `max_bytes`, and otherwise the page with its
/// length in bytes.
pub(crate) async fn request_bounded_page<K>(
    api: &Api<K>,
    params: &ListParams,
    max_bytes: u64,
    parse: Parse<K>,
) -> Result<Option<(Page<K>, u64)>, kube::Error>
where
    K: Resource + Clone + DeserializeOwned,
{
    let request = Request::new(api.resource_url()).list(params).map_err(kube::Error::BuildRequest)?;
    let client = api.clone().into_client();
    let mut bytes = Vec::new();
    let body = client.request_stream(request).await?.take(max_bytes.saturating_add(1));
    // `read_to_end` would fill the whole rest of its buffer with zeros again after each wait for the network.
    let length = futures::io::copy_buf(body, &mut bytes).await.map_err(kube::Error::ReadEvents)?;
    if length > max_bytes {
        return Ok(None);
    }
    let text = String::from_utf8(bytes).map_err(kube::Error::FromUtf8)?;
    Ok(Some((page_by_object(&text, parse).map_err(kube::Error::SerdeError)?, length)))
}

/// Parses the response to a list request. If that fails as a whole, each object is parsed by itself.
pub(crate) fn page<K: DeserializeOwned>(text: &str) -> serde_json::Result<Page<K>> {
    if let Ok(Fields { metadata, items }) = from_str(text) {
        return Ok(Page { metadata, items: items.into_iter().flatten().map(Ok).collect() });
    }
    page_by_object(text, |text| from_str(text))
}

fn page_by_object<K>(text: &str, parse: Parse<K>) -> serde_json::Result<Page<K>> {
    let Fields::<&RawValue> { metadata, items } = from_str(text)?;
    let items = items.into_iter().flatten().map(|object| item(object.get(), parse));
    Ok(Page { metadata, items: items.collect::<Result<_, _>>()? })
}

/// One line of a watch. Its object is kept as text, so that the line can be read however deeply the object is nested.
#[derive(Deserialize)]
struct Line<'a> {
    r#type: EventType,
    #[serde(borrow)]
    object: &'a RawValue,
}

#[derive(Deserialize)]
#[serde(rename_all = "UPPERCASE")]
enum EventType {
    Added,
    Modified,
    Deleted,
    Bookmark,
    Error,
}

#[derive(Debug)]
pub(crate) enum WatchEvent<K> {
    /// The object was added or modified.
    Applied(Item<K>),
    Deleted(Item<K>),
    /// The resource version that the watch has reached.
    Bookmark(String),
    Error(Box<Status>),
}

/// A function that parses the JSON of one object.
pub(crate) type Parse<K> = fn(&str) -> serde_json::Result<K>;

/// Parses one line of a watch.
pub(crate) fn event<K>(line: &str, parse: Parse<K>) -> serde_json::Result<WatchEvent<K>> {
    // API servers begin the usual events in exactly this way. Cutting the object out saves one pass over its text.
    let starts = [r#"{"type":"MODIFIED","object":"#, r#"{"type":"ADDED","object":"#];
    let applied = starts.iter().find_map(|start| line.strip_prefix(start)?.strip_suffix('}'));
    if let Some(Ok(object)) = applied.map(parse) {
        return Ok(WatchEvent::Applied(Ok(object)));
    }

    let line: Line = from_str(line)?;
    let object = line.object.get();
    Ok(match line.r#type {
        EventType::Added | EventType::Modified => WatchEvent::Applied(item(object, parse)?),
        EventType::Deleted => WatchEvent::Deleted(item(object, parse)?),
        EventType::Bookmark => WatchEvent::Bookmark(from_str::<Bookmark>(object)?.metadata.resource_version),
        EventType::Error => WatchEvent::Error(from_str(object)?),
    })
}

/// The metadata that identifies an object. It can be parsed from any object, however deeply that is nested, because
/// all other fields are skipped without recursion.
#[derive(Debug, Deserialize)]
pub struct Identity {
    pub metadata: IdentityFields,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct IdentityFields {
    pub name: String,
    pub namespace: Option<String>,
    pub uid: Option<String>,
    pub resource_version: Option<String>,
    pub annotations: Option<BTreeMap<String, String>>,
}

/// Parses one object. If that fails, returns it as [`Unreadable`] with the metadata that identifies it. The outer error
/// means that not even this metadata can be parsed.
fn item<K>(text: &str, parse: Parse<K>) -> serde_json::Result<Item<K>> {
    let error = match parse(text) {
        Ok(object) => return Ok(Ok(object)),
        Err(error) => error,
    };
    let IdentityFields { name, namespace, uid, resource_version, annotations } =
        from_str::<Identity>(text)?.metadata;
    let metadata = ObjectMeta {
        name: Some(name),
        namespace,
        uid,
        resource_version,
        annotations,
        ..ObjectMeta::default()
    };
    let object = Object { metadata, ..Object::default() };
    // The parser's own message is not used, because it can quote the content of the object.
    let reason = if error.to_string().starts_with("recursion limit") {
        "it is nested too deeply".to_owned()
    } else {
        format!("its content is malformed in column {}", error.column())
    };
    Ok(Err(Unreadable { object, reason }))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use tiphys_model::object::ObjectExt as _;

    use super::*;

    #[test]
    fn empty_list_of_metadata_can_be_null() {
        let text =
            r#"{"kind":"PartialObjectMetadataList","metadata":{"resourceVersion":"217"},"items":null}"#;
        assert!(from_str::<Fields<Identity>>(text).unwrap().items.is_none());
    }

    fn deep(name: &str, levels: usize) -> String {
        let values = format!("{}1{}", "{\"a\":".repeat(levels), "}".repeat(levels));
        format!(r#"{{"metadata":{{"name":"{name}","uid":"u"}},"spec":{values}}}"#)
    }

    #[test]
    fn deep_object_does_not_hide_rest_of_list() {
        let (one, bad, two) = (deep("one", 126), deep("bad", 10_000), deep("two", 1));
        let text =
            format!(r#"{{"kind":"L", "metadata":{{"resourceVersion":"7"}}, "items":[{one} , {bad},{two}]}}"#);
        let page = page::<Object>(&text).unwrap();
        assert_eq!(page.metadata.resource_version.as_deref(), Some("7"));
        let names = page.items.iter().map(|item| match item {
            Ok(object) => (object.name(), true),
            Err(bad) => (bad.object.name(), false),
        });
        assert_eq!(names.collect::<Vec<_>>(), [("one", true), ("bad", false), ("two", true)]);
    }

    #[test]
    fn watch_event_names_deep_object() {
        let line = format!(r#"{{"type":"MODIFIED","object":{}}}"#, deep("bad", 10_000));
        let WatchEvent::Applied(Err(bad)) = event(&line, Object::from_json).unwrap() else {
            panic!("readable")
        };
        assert_eq!(bad.object.name(), "bad");
        assert_eq!(bad.reason, "it is nested too deeply");
    }

    #[test]
    fn odd_texts_do_not_hide_end_of_object() {
        let object = json!({"a,}": [1, "]\"", {}, [], null, true, -1.5], "b": {"c": ":"}, "": ""});
        let text = serde_json::to_string_pretty(&json!({"metadata": {}, "items": [object]})).unwrap();
        assert_eq!(page::<Value>(&text).unwrap().items.pop().unwrap().unwrap(), object);
        assert!(page::<Value>(r#"{"metadata": {}, "items": [ ]}"#).unwrap().items.is_empty());
    }

    #[test]
    fn cut_text_is_told_from_malformed_one() {
        for cut in ["", "{", r#"{"object""#, r#"{"object":"#, r#"{"object":1"#, r#"{"object":1,"#] {
            assert!(event(cut, Object::from_json).unwrap_err().is_eof(), "{cut}");
        }
        for wrong in ["1", "[1 2]", "[1,]", "[,1]"] {
            let text = format!(r#"{{"metadata": {{}}, "items": {wrong}}}"#);
            assert!(page::<Value>(&text).is_err_and(|error| !error.is_eof()), "{wrong}");
        }
    }
}
