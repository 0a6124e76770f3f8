//! Protects private keys in Secrets, which cannot be recovered after they are overwritten. No I/O.

use std::collections::BTreeMap;

use k8s_openapi::ByteString;

/// Returns true if the entry of a Secret's data with this name holds a private key, as `tls.key` does.
pub fn is_private_key(entry: &str) -> bool {
    entry.ends_with(".key")
}

/// Returns the name of the first entry with a private key that the Secret data `there` has and `wanted` lacks. A key that
/// `wanted` would overwrite with another one is not reported.
pub fn missing_private_key<'a>(
    there: &'a BTreeMap<String, ByteString>,
    wanted: &BTreeMap<String, ByteString>,
) -> Option<&'a str> {
    there.keys().map(String::as_str).find(|name| is_private_key(name) && !wanted.contains_key(*name))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn data(entries: &[(&str, &str)]) -> BTreeMap<String, ByteString> {
        let entries = entries.iter();
        entries.map(|(key, text)| ((*key).to_owned(), ByteString(text.as_bytes().to_vec()))).collect()
    }

    #[test]
    fn removed_private_key_is_found() {
        let ca = data(&[("tls.crt", "c"), ("tls.key", "k")]);
        assert_eq!(missing_private_key(&ca, &data(&[("ca.crt", "c")])), Some("tls.key"));
        assert_eq!(missing_private_key(&ca, &data(&[("tls.crt", "d"), ("tls.key", "l")])), None);
        assert_eq!(missing_private_key(&data(&[("ca.crt", "c")]), &data(&[])), None);
    }
}
