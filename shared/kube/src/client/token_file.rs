//! Bearer tokens in files, read as client-go does: trimmed, and read again every minute.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use http::header::{AUTHORIZATION, HeaderValue};
use http::{HeaderMap, Request};
use kube::Config;
use parking_lot::Mutex;
use tiphys_core::text_file;
use tokio::time::Instant;
use tower::util::MapRequestLayer;

use super::Error;

/// How often the token file is read again, because Kubernetes rotates the tokens of service accounts.
const READ_INTERVAL: Duration = Duration::from_secs(60);

/// A file with a bearer token, and the token that was last read from it. Clones share that token.
#[derive(Clone)]
pub(crate) struct TokenFile(Arc<Mutex<Token>>);

struct Token {
    path: PathBuf,
    header: HeaderValue,
    read: Instant,
}

impl TokenFile {
    /// Takes the token file out of a configuration, and reads it. It is not left to kube, which would send the line break
    /// at the end of the file. Returns `None` if there is no file, or if it is unusable and an inline token exists.
    pub(crate) fn take(config: &mut Config) -> Result<Option<Self>, Error> {
        let Some(path) = config.auth_info.token_file.take().map(PathBuf::from) else { return Ok(None) };
        let header = match header(&path) {
            Ok(header) => header,
            // An inline token is used only if the file has none.
            Err(_) if config.auth_info.token.is_some() => return Ok(None),
            Err(source) => return Err(Error::TokenFile { path, source }),
        };
        // The file takes precedence, but kube would use an inline token instead.
        config.auth_info.token = None;
        Ok(Some(Self(Arc::new(Mutex::new(Token { path, header, read: Instant::now() })))))
    }

    pub(crate) fn layer<B>(self) -> MapRequestLayer<impl Fn(Request<B>) -> Request<B> + Clone> {
        MapRequestLayer::new(move |mut request: Request<B>| {
            self.add_to(request.headers_mut());
            request
        })
    }

    /// Adds the token, unless the request has credentials of its own.
    fn add_to(&self, headers: &mut HeaderMap) {
        let mut token = self.0.lock();
        if token.read.elapsed() >= READ_INTERVAL {
            // If the file cannot be read, the last token stays in use.
            if let Ok(header) = header(&token.path) {
                token.header = header;
            }
            token.read = Instant::now();
        }
        headers.entry(AUTHORIZATION).or_insert_with(|| token.header.clone());
    }
}

/// Reads a token file, and returns the value of the `Authorization` header.
fn header(path: &std::path::Path) -> std::io::Result<HeaderValue> {
    let token = text_file::read(path)?;
    let token = token.trim();
    let invalid = |what: &str| std::io::Error::new(std::io::ErrorKind::InvalidData, what);
    if token.is_empty() {
        return Err(invalid("it is empty"));
    }
    let mut header =
        HeaderValue::try_from(format!("Bearer {token}")).map_err(|_| invalid("it holds no token"))?;
    header.set_sensitive(true);
    Ok(header)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn token_is_trimmed_and_reread_each_minute() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("token");
        std::fs::write(&path, "one\r\n").unwrap();
        let mut config = Config::new("https://localhost".parse().unwrap());
        config.auth_info.token = Some("old".to_owned().into());
        config.auth_info.token_file = Some(path.display().to_string());
        let file = TokenFile::take(&mut config).unwrap().unwrap();
        assert!(config.auth_info.token_file.is_none() && config.auth_info.token.is_none());
        let added = |mut headers: HeaderMap| {
            file.add_to(&mut headers);
            headers[AUTHORIZATION].to_str().unwrap().to_owned()
        };
        let sent = || added(HeaderMap::new());
        assert_eq!(sent(), "Bearer one");
        std::fs::write(&path, "two\n").unwrap();
        assert_eq!(sent(), "Bearer one");
        tokio::time::advance(READ_INTERVAL).await;
        assert_eq!(sent(), "Bearer two");
        std::fs::remove_file(&path).unwrap();
        tokio::time::advance(READ_INTERVAL).await;
        assert_eq!(sent(), "Bearer two");
        let foreign = HeaderMap::from_iter([(AUTHORIZATION, HeaderValue::from_static("Basic x"))]);
        assert_eq!(added(foreign), "Basic x");
    }
}
