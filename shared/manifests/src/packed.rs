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

/// Compresses the manifests of a repo-server's response, and adds their digest. If that digest is among the `known` ones, the
/// manifests are left out. The caller fills in `source` and `named` of the result.
///
/// The digest does not cover the revision, so a commit that changes only other Applications sends no manifests.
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

/// Reverses [`pack`], and returns the response that a repo-server would give to an Argo CD with the installation ID `to`. The
/// manifests were rendered with the installation ID `from`, which is replaced in their annotations, or removed if `to` is empty.
/// If `from` is empty, the manifests stay as they are.
///
/// # Errors
/// If the manifests are missing or damaged. Argo CD would prune those that a response lacks.
pub fn unpack(rendered: &Rendered, from: &str, to: &str) -> io::Result<ManifestResponse> {
    let mut plain = Vec::new();
    GzDecoder::new(&rendered.manifests[..]).take(MAX_SIZE as u64).read_to_end(&mut plain)?;
    if Sha256::digest(&plain)[..] != rendered.digest {
        return Err(io::Error::other("the manifests do not have their digest"));
    }
    let old_annotation = installation_annotation(from);
    let new_annotation = installation_annotation(to);
    let restore = |manifest: Bytes| match str::from_utf8(&manifest) {
        Ok(text) if !from.is_empty() && text.contains(&old_annotation) => {
            text.replace(&old_annotation, &new_annotation).into()
        }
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

/// Returns the text that an installation ID adds to the annotations of a manifest, which is empty for an empty ID.
///
/// The repo-server writes compact JSON with sorted keys, so the tracking ID always follows after a comma. The text cannot match
/// inside a JSON string, where its quotes would be escaped.
fn installation_annotation(id: &str) -> String {
    if id.is_empty() { String::new() } else { format!("\"{INSTALLATION}\":{},", serde_json::Value::from(id)) }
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
