//! Stores a run in a ConfigMap. The run is signed, so that the permission to write ConfigMaps does not let anyone start
//! commands.

use std::io::{self, Read as _, Write as _};

use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::ObjectMeta;
use sha2::{Digest as _, Sha256};
use tiphys_core::process::clock;
use tiphys_core::security::token::{self, Issuer, PrincipalToken};
use tiphys_kube::config_map::RESTORED_AFTER;
use tiphys_runs::{Name, Run, State};

pub(super) const LABEL: &str = "tiphys.io/run";
pub(super) const PREFIX: &str = "tiphys-run-";
const RUN: &str = "run.json.gz";
const SIGNATURE: &str = "signature";
/// The key with the time of the last write, which tells whether an unknown signing key may just be too new.
const WRITTEN: &str = "written";
/// After a rotation of the JWT signing key, another principal may get the new key this much earlier than this one.
const KEY_DELAY: SignedDuration = SignedDuration::from_mins(10);
/// Size limit of a decompressed run, in bytes of JSON.
const MAX_JSON_BYTES: u64 = 8 << 20;

/// A run, with the metadata of the ConfigMap that it was read from or written to.
#[derive(Debug)]
pub(crate) struct RunRecord {
    pub(crate) run: Run,
    /// True if the ConfigMap has gone back to an older state than one that this process has seen. The agents that were waiting
    /// in `run` then start nothing any more, and that change still has to be written to the ConfigMap.
    pub(super) is_outdated: bool,
    pub(super) metadata: ObjectMeta,
}

impl RunRecord {
    /// Returns the resource version of the ConfigMap as a number, or 0 if it is not one.
    pub(super) fn version(&self) -> u64 {
        self.metadata.resource_version.as_ref().and_then(|version| version.parse().ok()).unwrap_or_default()
    }
}

pub(super) fn name(id: &Name) -> String {
    format!("{PREFIX}{id}")
}

/// Compresses and signs a run, and returns its ConfigMap. `metadata` is that of the ConfigMap which will be replaced, or
/// empty for a new run.
pub(super) fn write(run: &Run, mut metadata: ObjectMeta, issuer: &Issuer) -> io::Result<ConfigMap> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::new(3));
    encoder.write_all(&serde_json::to_vec(run)?)?;
    let packed = encoder.finish()?;

    // The signature is dated to the epoch, so that it is valid whatever the clocks of other principals say.
    let signature = issuer
        .issue_for_principals(PrincipalToken::Run, &digest(&packed), Timestamp::UNIX_EPOCH)
        .map_err(io::Error::other)?;

    metadata.name = Some(name(&run.id));
    metadata.labels.get_or_insert_default().insert(LABEL.to_owned(), "true".to_owned());
    let data = [(SIGNATURE.to_owned(), signature), (WRITTEN.to_owned(), clock::now().to_string())];
    Ok(ConfigMap {
        metadata,
        data: Some(data.into()),
        binary_data: Some([(RUN.to_owned(), ByteString(packed))].into()),
        ..ConfigMap::default()
    })
}

/// Reads a run from its ConfigMap, and verifies the signature. If the run was edited or restored from a backup, it is
/// returned in a state in which it starts nowhere.
///
/// Fails with [`io::ErrorKind::WouldBlock`] if an unfinished run was written recently with an unknown key, because this
/// principal may be about to get that key.
pub(super) fn read(map: ConfigMap, issuer: &Issuer) -> io::Result<RunRecord> {
    let ConfigMap { mut metadata, data, binary_data, .. } = map;
    let packed = binary_data.and_then(|mut data| data.remove(RUN));
    let ByteString(packed) = packed.ok_or_else(|| io::Error::other(format!("it has no {RUN}")))?;
    let mut run = unpack(&packed)?;
    if metadata.name != Some(name(&run.id)) {
        return Err(io::Error::other(format!("it is a copy of {}", name(&run.id))));
    }

    let mut data = data.unwrap_or_default();
    let signature = data.remove(SIGNATURE).unwrap_or_default();
    let signed_digest = issuer.verify_of_principal(PrincipalToken::Run, &signature, clock::now());
    let written = data.get(WRITTEN).and_then(|time| time.parse().ok());
    let is_recent = written.is_some_and(|time| clock::now().duration_since(time).abs() < KEY_DELAY);
    if signed_digest == Err(token::Error::Signature) && is_recent && !run.is_final() {
        return Err(io::Error::new(
            io::ErrorKind::WouldBlock,
            "it is signed with a key that this principal does not have yet",
        ));
    }
    run.invalid_signature = !signed_digest.is_ok_and(|signed| signed == digest(&packed));

    give_up_if_untrusted(&mut run, &metadata);
    metadata.managed_fields = None;
    Ok(RunRecord { run, is_outdated: false, metadata })
}

fn unpack(packed: &[u8]) -> io::Result<Run> {
    let mut json = Vec::new();
    GzDecoder::new(packed).take(MAX_JSON_BYTES).read_to_end(&mut json)?;
    Ok(serde_json::from_slice(&json)?)
}

fn digest(packed: &[u8]) -> String {
    hex::encode(Sha256::digest(packed))
}

/// Keeps a run from starting anywhere if its signature is invalid, or if its ConfigMap is much younger than the run itself.
/// Such a ConfigMap was restored from a backup, and its waiting agents may have run the command already.
fn give_up_if_untrusted(run: &mut Run, metadata: &ObjectMeta) {
    if run.invalid_signature {
        let why = "the record was edited, or signed with a key that is gone";
        run.give_up(&[State::Waiting, State::Running], why);
    } else if let Some(map_created) = &metadata.creation_timestamp
        && map_created.0.duration_since(run.created) > RESTORED_AFTER
    {
        let why = "the record comes from a backup, or the principal's clock is 15 minutes late";
        run.give_up(&[State::Waiting], why);
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
    use tiphys_model::AgentName;
    use tiphys_runs::{MAX_AGENTS, Outcome, Request};

    use super::*;

    fn run(agents: impl Iterator<Item = String>) -> Run {
        let plan = Request { command: "hello".parse().ok(), all: true, ..Request::default() }.plan().unwrap();
        let agents = agents.map(|name| (AgentName::new(name).unwrap(), true));
        Run::new(Name::random(), plan, ("alice".to_owned(), Vec::new()), agents, clock::now())
    }

    #[test]
    fn edited_or_restored_record_starts_nothing() {
        let issuer = Issuer::generate(2048).unwrap().0;
        let run = run(["a".to_owned()].into_iter());
        let map = write(&run, ObjectMeta::default(), &issuer).unwrap();
        assert_eq!(read(map.clone(), &issuer).unwrap().run, run);

        let approved = Run { approved_by: Some("bob".to_owned()), ..run.clone() };
        let edited =
            ConfigMap { data: map.data.clone(), ..write(&approved, ObjectMeta::default(), &issuer).unwrap() };
        let mut restored = map.clone();
        restored.metadata.creation_timestamp = Some(Time(run.created + SignedDuration::from_hours(1)));
        for (map, is_signed) in [(edited, false), (restored, true)] {
            let record = read(map, &issuer).unwrap();
            assert_eq!(
                (!record.run.invalid_signature, record.run.summary().counts),
                (is_signed, [(State::Unknown, 1)].into())
            );
        }
        let mut copy = map;
        copy.metadata.name = Some(name(&Name::random()));
        assert!(read(copy, &issuer).is_err());
    }

    #[test]
    fn record_with_unknown_key_is_given_up_only_later() {
        let [own, newer] = [(); 2].map(|()| Issuer::generate(2048).unwrap().0);
        let mut map = write(&run(["a".to_owned()].into_iter()), ObjectMeta::default(), &newer).unwrap();
        assert_eq!(read(map.clone(), &own).unwrap_err().kind(), io::ErrorKind::WouldBlock);
        map.data.as_mut().unwrap().insert(WRITTEN.to_owned(), (clock::now() - KEY_DELAY).to_string());
        assert!(read(map, &own).unwrap().run.is_final());
    }

    #[test]
    fn largest_run_fits_into_a_config_map() {
        let random = || hex::encode(Sha256::digest(Name::random().as_str()));
        let mut run = run((0..MAX_AGENTS).map(|_| random()[..63].to_owned()));
        for outcome in run.agents.values_mut() {
            let message = format!("{}{}{}", random(), random(), " and the remedy".repeat(7));
            *outcome = Outcome {
                file: Some(random()),
                started: Some(clock::now()),
                ..Outcome::new(State::Unknown, message)
            };
        }
        let map = write(&run, ObjectMeta::default(), &Issuer::generate(2048).unwrap().0).unwrap();
        assert!(map.binary_data.unwrap()[RUN].0.len() < 1_000_000);
    }
}
