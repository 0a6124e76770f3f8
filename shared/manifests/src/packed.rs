//! Manifests as they are sent and stored. The functions take time in proportion to the manifests, so call them off the runtime.

use std::io::{self, Read as _, Write as _};

use bytes::Bytes;
use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use prost::Message as _;
use sha2::{Digest as _, Sha256};
use tiphys_proto::manifests::Rendered;
use tiphys_proto::repository::ManifestResponse;

use crate::MAX_SIZE;

const INSTALLATION: &str = "argocd.argoproj.io/installation-id";

/// The digest leaves out the revision, so a commit that changes only other Applications sends no manifests. `source` and `named` of
/// the result are empty.
///
/// # Errors
/// None in practice: the compressor writes to memory.
pub fn pack(response: ManifestResponse, known: &[Bytes]) -> io::Result<Rendered> {
    let ManifestResponse { manifests, revision, source_type, verify_result, integrity_result } = response;
    let plain = ManifestResponse { manifests, ..ManifestResponse::default() }.encode_to_vec();
    let digest = Bytes::copy_from_slice(&Sha256::digest(&plain));
    let mut manifests = Bytes::new();
    if !known.contains(&digest) {
        let mut compressor = GzEncoder::new(Vec::new(), Compression::default());
        compressor.write_all(&plain)?;
        manifests = compressor.finish()?.into();
    }
    Ok(Rendered {
        revision,
        source_type,
        verify_result,
        integrity_result,
        digest,
        manifests,
        ..Rendered::default()
    })
}

/// Returns the response that a repo-server would give to an Argo CD with the installation ID `to`. `from` is the ID with which it was
/// rendered.
///
/// # Errors
/// If the manifests are missing or damaged. Argo CD would prune those that a response lacks.
pub fn unpack(rendered: &Rendered, from: &str, to: &str) -> io::Result<ManifestResponse> {
    let mut plain = Vec::new();
    GzDecoder::new(&rendered.manifests[..]).take(MAX_SIZE as u64).read_to_end(&mut plain)?;
    if Sha256::digest(&plain)[..] != rendered.digest {
        return Err(io::Error::other("the manifests do not have their digest"));
    }
    // The repo-server writes compact JSON with sorted keys, so the tracking ID follows. In a JSON string, the quotes would be escaped.
    let entry = |id: &str| match id {
        "" => String::new(),
        _ => format!("\"{INSTALLATION}\":{},", serde_json::Value::from(id)),
    };
    let (from, to) = (entry(from), entry(to));
    let restore = |manifest: Bytes| match str::from_utf8(&manifest) {
        Ok(text) if !from.is_empty() && text.contains(&from) => text.replace(&from, &to).into(),
        _ => manifest,
    };
    let manifests = ManifestResponse::decode(Bytes::from(plain))?.manifests;
    Ok(ManifestResponse {
        manifests: manifests.into_iter().map(restore).collect(),
        revision: rendered.revision.clone(),
        source_type: rendered.source_type.clone(),
        verify_result: rendered.verify_result.clone(),
        integrity_result: rendered.integrity_result.clone(),
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn response(installation: &str, revision: &str) -> ManifestResponse {
        let mut annotations = json!({"argocd.argoproj.io/tracking-id": "shop:/ConfigMap:shop/a"});
        if !installation.is_empty() {
            annotations[INSTALLATION] = json!(installation);
        }
        annotations.sort_all_objects();
        let quoted = format!("\"{INSTALLATION}\":\"hub\",");
        let manifest = json!({"data": {"a": quoted}, "metadata": {"annotations": annotations}}).to_string();
        ManifestResponse {
            manifests: vec![manifest.into()],
            revision: revision.to_owned(),
            ..Default::default()
        }
    }

    #[test]
    fn cluster_gets_its_own_installation_id() {
        let packed = pack(response("hub", "a"), &[]).unwrap();
        for own in ["", "edge \"1\""] {
            assert_eq!(unpack(&packed, "hub", own).unwrap(), response(own, "a"));
        }
    }

    #[test]
    fn known_manifests_are_omitted_at_another_commit() {
        let first = pack(response("hub", "a"), &[]).unwrap();
        let second = pack(response("hub", "b"), std::slice::from_ref(&first.digest)).unwrap();
        assert_eq!((&second.digest, second.manifests.len()), (&first.digest, 0));
    }

    #[test]
    fn missing_or_damaged_manifests_are_an_error() {
        let (whole, none) = (pack(response("", "a"), &[]).unwrap(), pack(Default::default(), &[]).unwrap());
        assert!(unpack(&none, "", "").unwrap().manifests.is_empty());
        for manifests in [Bytes::new(), whole.manifests.slice(..20), none.manifests] {
            assert!(unpack(&Rendered { manifests, ..whole.clone() }, "", "").is_err());
        }
    }
}
