//! The log of the commands that pause and resume the fleet. Each command is an immutable ConfigMap whose name has its version,
//! so of two concurrent writers only one can create the next.

use jiff::Timestamp;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::Api;
use kube::api::{ListParams, ObjectMeta, PostParams};
use serde_json::{Map, Value, json};
use tiphys_core::process::clock;
use tiphys_kube::client::is_conflict;
use tiphys_kube::config_map::RESTORED_AFTER;
use tiphys_rules::pause::{Command, Record, relevant};

/// The label of the log's ConfigMaps.
pub const LABEL: &str = "tiphys.io/fleet-record";
/// Annotation with the API server's time of a command. Unlike `creationTimestamp`, it survives a restore and a copy.
pub const CREATED: &str = "tiphys.io/created";
/// The start of the name of each ConfigMap, which the version follows.
const PREFIX: &str = "tiphys-fleet-";
/// Number of ConfigMaps in each page of a list.
const PAGE: u32 = 500;
/// The fields of a [`Record`] that are stored as JSON. All others are strings, and are stored as they are.
const TYPED: [&str; 6] = ["version", "schedule", "strict", "keep_ready", "ends", "undoes"];

/// A ConfigMap of the log lacks a field of a [`Record`], or has a value of the wrong type, perhaps because a later version
/// wrote it. The syntax of a selector or of a cron expression is not checked here.
#[derive(Debug, thiserror::Error)]
#[error("ConfigMap {name} is damaged: {cause}")]
pub struct Damage {
    name: String,
    cause: String,
}

/// Reads the command in a ConfigMap. Damage never lets deployments go: a damaged pause or shutdown is read as a pause, and
/// for any other damaged command this returns `None`.
///
/// The command's start and end are moved to the API server's clock, because that of its author may be wrong.
pub fn read(map: &ConfigMap) -> Option<Record> {
    let mut record = match parse(map) {
        Ok(record) => record,
        Err(damage) => read_damaged_pause(map, &damage)?,
    };

    if let Some(created) = server_time(map, record.timestamp) {
        let length = record.until.map(|until| until.duration_since(record.timestamp));
        record.timestamp = created;
        record.until = length.and_then(|length| created.checked_add(length).ok());
    }
    Some(record)
}

/// Returns why a ConfigMap of the log cannot be parsed as a command, or `None` if it is intact.
pub fn damage(map: &ConfigMap) -> Option<Damage> {
    parse(map).err()
}

/// Returns the command exactly as it is stored.
fn parse(map: &ConfigMap) -> Result<Record, Damage> {
    serde_json::from_value(Value::Object(fields(map))).map_err(|error| {
        // The error names a missing key, but not one with a wrong value.
        let cause = match fields(map).into_iter().find(|(key, value)| !is_valid(key, value)) {
            Some((key, _)) => format!("invalid value of `{key}`"),
            None => error.to_string(),
        };
        Damage { name: map.metadata.name.clone().unwrap_or_default(), cause }
    })
}

/// Returns the entries of a ConfigMap as the fields of a [`Record`]. A [`TYPED`] entry that is no JSON stays a string, which
/// is invalid for all of them.
fn fields(map: &ConfigMap) -> Map<String, Value> {
    let mut fields = Map::new();
    for (key, text) in map.data.iter().flatten() {
        let typed = if TYPED.contains(&key.as_str()) { serde_json::from_str(text).ok() } else { None };
        fields.insert(key.clone(), typed.unwrap_or_else(|| Value::from(text.as_str())));
    }
    fields
}

/// Returns true if a [`Record`] can have this value in the field `key`, or has no such field.
fn is_valid(key: &str, value: &Value) -> bool {
    let mut record = json!(Record::new(Command::Pause, Timestamp::UNIX_EPOCH));
    record[key] = value.clone();
    serde_json::from_value::<Record>(record).is_ok()
}

/// Reads the valid fields of a damaged pause or shutdown. Returns `None` for any other command, and for an unknown one.
///
/// The other fields get the values that hold the most back, so a pause with an invalid schedule or end lasts until it is
/// resumed. A shutdown becomes a pause, because damage must not end the agents' processes. The pause's reason names the damage.
fn read_damaged_pause(map: &ConfigMap, damage: &Damage) -> Option<Record> {
    let version = damage.name.strip_prefix(PREFIX).and_then(|number| number.parse().ok()).unwrap_or_default();
    // With the latest possible time for its author, no ConfigMap counts as restored.
    let timestamp = server_time(map, Timestamp::MAX).unwrap_or_default();
    let stored = fields(map);
    let mut salvaged = json!(Record {
        version,
        // These two keys are only written if they are true.
        strict: stored.contains_key("strict"),
        keep_ready: stored.contains_key("keep_ready"),
        ..Record::new(Command::Running, timestamp)
    });
    for (key, value) in stored {
        if is_valid(&key, &value) {
            salvaged[key] = value;
        }
    }

    let pause = serde_json::from_value::<Record>(salvaged).ok().filter(Record::is_pause)?;
    let reason = format!("{} ({damage})", pause.reason).trim_start().to_owned();
    Some(Record { command: Command::Pause, reason, ..pause })
}

/// Returns when the API server received a command, if that is known. Without the annotation [`CREATED`] this is the ConfigMap's
/// creation time, unless that is so much later than the author's time that the ConfigMap must have been restored.
fn server_time(map: &ConfigMap, authors_time: Timestamp) -> Option<Timestamp> {
    let annotated = map.metadata.annotations.as_ref().and_then(|annotations| annotations.get(CREATED));
    if let Some(Ok(time)) = annotated.map(|text| text.parse()) {
        return Some(time);
    }
    let created = map.metadata.creation_timestamp.as_ref()?.0;
    (created.duration_since(authors_time) < RESTORED_AFTER).then_some(created)
}

/// Returns the ConfigMap for a command, with one key for each field that is set.
fn write(record: &Record) -> serde_json::Result<ConfigMap> {
    let Value::Object(fields) = serde_json::to_value(record)? else { return Ok(ConfigMap::default()) };
    let texts = fields.into_iter().filter_map(|(key, value)| match value {
        Value::Null => None,
        Value::String(text) => Some((key, text)),
        other => Some((key, other.to_string())),
    });
    Ok(ConfigMap {
        metadata: ObjectMeta {
            name: Some(format!("{PREFIX}{:010}", record.version)),
            labels: Some([(LABEL.to_owned(), "true".to_owned())].into()),
            ..ObjectMeta::default()
        },
        data: Some(texts.collect()),
        immutable: Some(true),
        ..ConfigMap::default()
    })
}

/// Reads all commands of the log, in the order of their versions. A damaged pause or shutdown is returned as a pause, and
/// other damaged commands are left out.
pub async fn list(maps: &Api<ConfigMap>) -> Result<Vec<Record>, kube::Error> {
    let mut page = ListParams::default().labels(LABEL).limit(PAGE);
    let mut records = Vec::new();
    loop {
        let found = maps.list(&page).await?;
        records.extend(found.items.iter().filter_map(read));
        let Some(token) = found.metadata.continue_.filter(|token| !token.is_empty()) else { break };
        page = page.continue_token(&token);
    }
    records.sort_by_key(|record| record.version);
    Ok(records)
}

/// Says how to add a command to the log if another writer has added one meanwhile: fail with a conflict, or add it after that
/// one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Position {
    /// The command must directly follow the one that it was decided on, and is refused if another has come between.
    Next,
    /// The command follows whichever one is the last.
    End,
}

/// Adds a command to the log, with the version after that of `record`. If another writer has taken that version, the command gets
/// the next free one; but with [`Position::Next`], this fails with the code 409 instead.
pub async fn append(
    maps: &Api<ConfigMap>,
    record: Record,
    position: Position,
) -> Result<Record, kube::Error> {
    create(maps, record, position, None).await
}

/// Saves a pause whose ConfigMap, `replaced`, has to give way because the other site has used its version for a different
/// command. The pause is added to the log under a later version, and returned.
///
/// Returns `None` if the ConfigMap has no pause, or the pause has no effect any more or has been saved already.
pub async fn keep_pause(maps: &Api<ConfigMap>, replaced: &ConfigMap) -> Result<Option<Record>, kube::Error> {
    let Some(pause) = read(replaced).filter(Record::is_pause) else { return Ok(None) };
    let log = list(maps).await?;
    let has_later_version = log.iter().any(|other| {
        other.version != pause.version && Record { version: pause.version, ..other.clone() } == pause
    });
    if has_later_version || !relevant(&log, clock::now()).contains(&pause) {
        return Ok(None);
    }
    let created = pause.timestamp;
    create(maps, pause, Position::End, Some(created)).await.map(Some)
}

/// Creates the ConfigMap for `record` under the next version, and returns the record as it is stored. `time` is when the command
/// was given, or `None` for the API server's present time.
async fn create(
    maps: &Api<ConfigMap>,
    mut record: Record,
    position: Position,
    mut time: Option<Timestamp>,
) -> Result<Record, kube::Error> {
    loop {
        record.version += 1;
        let mut map = write(&record).map_err(kube::Error::SerdeError)?;
        if time.is_none() {
            // A dry run tells the API server's time. If the record is refused, the write below says why.
            let checked = maps.create(&PostParams { dry_run: true, field_manager: None }, &map).await;
            time = checked.ok().and_then(|map| Some(map.metadata.creation_timestamp?.0));
        }
        map.metadata.annotations = time.map(|time| [(CREATED.to_owned(), time.to_string())].into());
        match maps.create(&PostParams::default(), &map).await {
            Err(error) if position == Position::End && is_conflict(&error) => {}
            created => return created.map(|map| read(&map).unwrap_or(record)),
        }
    }
}

#[cfg(test)]
mod tests {
    use tiphys_rules::pause::Request;

    use super::*;

    #[test]
    fn record_survives_config_map() {
        let request = Request {
            reason: "17".to_owned(),
            length: Some("2h".to_owned()),
            schedule: Some("0 22 * * *".to_owned()),
            strict: true,
            ..Request::default()
        };
        let record = request.check(Command::Pause, &[], "2026-01-11T10:30:40Z".parse().unwrap()).unwrap();
        let record = Record {
            version: 42,
            ends: Some(3),
            undoes: Some(3),
            ramp: Some("10%/5m".parse().unwrap()),
            ..record
        };
        let map = write(&record).unwrap();
        assert_eq!(map.metadata.name.as_deref(), Some("tiphys-fleet-0000000042"));
        assert_eq!(map.data.as_ref().unwrap()["command"], "pause");
        assert_eq!(read(&map), Some(record));
        assert!(damage(&map).is_none());
        assert_eq!(read(&ConfigMap::default()), None);
    }

    /// Returns the ConfigMap of `record` with another text under `key`.
    fn edited(record: &Record, key: &str, text: &str) -> ConfigMap {
        let mut map = write(record).unwrap();
        map.metadata.creation_timestamp = Some(record.timestamp.into());
        map.data.as_mut().unwrap().insert(key.to_owned(), text.to_owned());
        map
    }

    #[test]
    fn damaged_pause_holds_and_names_its_config_map() {
        let request = Request {
            reason: "nights".to_owned(),
            length: Some("2h".to_owned()),
            schedule: Some("0 22 * * *".to_owned()),
            strict: true,
            keep_ready: true,
            ..Request::default()
        };
        let pause = request.check(Command::Pause, &[], "2026-01-11T10:30:40Z".parse().unwrap()).unwrap();
        let pause = Record { version: 42, ..pause };
        for key in ["version", "timestamp", "depth", "until", "schedule", "strict", "keep_ready"] {
            let mut expected = pause.clone();
            expected.reason =
                format!("nights (ConfigMap tiphys-fleet-0000000042 is damaged: invalid value of `{key}`)");
            if key == "schedule" {
                expected.schedule = None;
            }
            assert_eq!(read(&edited(&pause, key, "yes")), Some(expected));
        }
    }

    #[test]
    fn damaged_shutdown_is_a_pause() {
        let shutdown = Record::new(Command::Shutdown, Timestamp::UNIX_EPOCH);
        assert_eq!(read(&edited(&shutdown, "until", "noon")).unwrap().command, Command::Pause);
    }

    #[test]
    fn damaged_resume_or_exemption_is_ignored() {
        for (command, key) in [
            (Command::Running, "ends"),
            (Command::Running, "ramp"),
            (Command::Pass, "until"),
            (Command::Pause, "command"),
        ] {
            let map = edited(&Record::new(command, Timestamp::UNIX_EPOCH), key, "3x");
            assert_eq!(read(&map), None, "{key}");
            assert_eq!(damage(&map).unwrap().cause, format!("invalid value of `{key}`"));
        }
    }

    #[test]
    fn restored_record_keeps_its_end() {
        let at = |time: &str| format!("2026-01-11T{time}:00Z").parse::<Timestamp>().unwrap();
        let pause = Record { until: Some(at("12:00")), ..Record::new(Command::Shutdown, at("10:00")) };
        for (annotated, created, end) in [
            (Some("10:00"), "10:05", "12:00"),
            (Some("10:00"), "20:00", "12:00"),
            // The author's clock was late.
            (Some("15:00"), "15:00", "17:00"),
            // Records of earlier releases.
            (None, "10:05", "12:05"),
            (None, "07:00", "09:00"),
            (None, "20:00", "12:00"),
        ] {
            let mut map = write(&pause).unwrap();
            map.metadata.annotations = annotated.map(|time| [(CREATED.into(), at(time).to_string())].into());
            map.metadata.creation_timestamp = Some(at(created).into());
            assert_eq!(read(&map).unwrap().until, Some(at(end)), "{annotated:?}, created at {created}");
        }
    }
}
