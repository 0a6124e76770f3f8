//! The values in Argo CD's Redis cache: JSON, which is compressed with gzip unless Argo CD has `--redis-compress none`.

use std::io::{self, BufReader, Read, Write as _};

use flate2::read::GzDecoder;
use flate2::write::GzEncoder;

/// A compressed value is unpacked up to this size. A larger one cannot be parsed, and so stays as it is.
const MAX_BYTES: u64 = 64 << 20;
/// The first bytes of all data that is compressed with gzip.
const GZIP: [u8; 2] = [0x1f, 0x8b];

pub(super) fn is_compressed(value: &[u8]) -> bool {
    value.starts_with(&GZIP)
}

/// Returns a reader of the JSON text in a value.
pub(super) fn decoder(value: &[u8]) -> BufReader<Box<dyn Read + '_>> {
    let text: Box<dyn Read + '_> =
        if is_compressed(value) { Box::new(GzDecoder::new(value).take(MAX_BYTES)) } else { Box::new(value) };
    BufReader::new(text)
}

/// Builds a value from the pieces of a JSON text.
pub(super) enum Encoder {
    Plain(Vec<u8>),
    Gzip(Box<GzEncoder<Vec<u8>>>),
}

impl Encoder {
    pub(super) fn new(is_compressed: bool) -> Self {
        if is_compressed {
            Self::Gzip(Box::new(GzEncoder::new(Vec::new(), flate2::Compression::default())))
        } else {
            Self::Plain(Vec::new())
        }
    }

    pub(super) fn push(&mut self, text: &str) -> io::Result<()> {
        match self {
            Self::Plain(value) => value.write_all(text.as_bytes()),
            Self::Gzip(encoder) => encoder.write_all(text.as_bytes()),
        }
    }

    pub(super) fn finish(self) -> io::Result<Vec<u8>> {
        match self {
            Self::Plain(value) => Ok(value),
            Self::Gzip(encoder) => (*encoder).finish(),
        }
    }
}

/// Returns the value that has this JSON.
pub(super) fn encode(json: &serde_json::Value, is_compressed: bool) -> io::Result<Vec<u8>> {
    let mut encoder = Encoder::new(is_compressed);
    encoder.push(&json.to_string())?;
    encoder.finish()
}
