use std::collections::BTreeMap;
use std::io::Write as _;
use std::time::Duration;

use flate2::Compression;
use flate2::write::GzEncoder;
use indexmap::IndexSet;
use prost::Message as _;
use tiphys_proto::profile::{Location, Mapping, Profile, Sample, ValueType};

use super::mappings;
use super::{Error, Stacks};

/// The pair is the start, since the Unix epoch, and the duration.
pub(super) fn profile(
    stacks: &Stacks,
    code: &[mappings::Mapping],
    (began, took): (Duration, Duration),
    rounds: u64,
) -> Profile {
    // pprof requires the first entry to be empty.
    let mut texts = IndexSet::from([String::new()]);
    let mut index = |text: &str| saturating_i64(texts.insert_full(text.to_owned()).0 as u128);
    let count = ValueType { r#type: index("samples"), unit: index("count") };
    let time = ValueType { r#type: index("cpu"), unit: index("nanoseconds") };
    // Samples are late on a busy machine, so each counts for the average interval.
    let period = saturating_i64(took.as_nanos().checked_div(rounds.into()).unwrap_or_default());
    let mapping = (1..).zip(code).map(|(id, mapping)| Mapping {
        id,
        memory_start: mapping.memory.start,
        memory_limit: mapping.memory.end,
        file_offset: mapping.offset,
        filename: index(&mapping.file),
        build_id: index(&mapping.build_id),
    });
    let mapping: Vec<_> = mapping.collect();
    let mut locations = BTreeMap::new();
    let sample = stacks.iter().map(|(stack, seen)| {
        let location_id = stack.iter().map(|address| {
            let next = locations.len() as u64 + 1;
            *locations.entry(*address).or_insert(next)
        });
        let seen = saturating_i64((*seen).into());
        Sample { location_id: location_id.collect(), value: vec![seen, seen.saturating_mul(period)] }
    });
    let sample = sample.collect();
    let location = locations.into_iter().map(|(address, id)| {
        let within = code.iter().position(|mapping| mapping.memory.contains(&address));
        Location { id, mapping_id: within.map_or(0, |index| index as u64 + 1), address }
    });
    Profile {
        sample_type: vec![count, time],
        sample,
        mapping,
        location: location.collect(),
        string_table: texts.into_iter().collect(),
        time_nanos: saturating_i64(began.as_nanos()),
        duration_nanos: saturating_i64(took.as_nanos()),
        period_type: Some(time),
        period,
    }
}

fn saturating_i64(number: u128) -> i64 {
    i64::try_from(number).unwrap_or(i64::MAX)
}

/// Encodes a profile as pprof expects it: protobuf, compressed with gzip.
pub fn pack(profile: &Profile) -> Result<Vec<u8>, Error> {
    let mut file = GzEncoder::new(Vec::new(), Compression::default());
    file.write_all(&profile.encode_to_vec()).map_err(Error::Pack)?;
    file.finish().map_err(Error::Pack)
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;

    use super::*;

    #[test]
    fn addresses_and_texts_are_encoded_once() {
        let mapping = |start: u64, file: &str| mappings::Mapping {
            memory: start..start + 0x100,
            offset: 0x40,
            file: file.to_owned(),
            build_id: String::new(),
        };
        let code = [mapping(0x1000, "/bin/x"), mapping(0x2000, "/lib/y")];
        let stacks = Stacks::from([(vec![0x2010, 0x1010], 3), (vec![0x1020, 0x1010], 1), (vec![0x9999], 1)]);
        let began = Duration::from_secs(1_700_000_000);
        let written = profile(&stacks, &code, (began, Duration::from_secs(2)), 100);

        let mut bytes = Vec::new();
        flate2::read::GzDecoder::new(pack(&written).unwrap().as_slice()).read_to_end(&mut bytes).unwrap();
        let read = Profile::decode(bytes.as_slice()).unwrap();
        assert_eq!(read, written);
        assert_eq!(read.string_table, ["", "samples", "count", "cpu", "nanoseconds", "/bin/x", "/lib/y"]);
        assert_eq!((read.period, read.duration_nanos), (20_000_000, 2_000_000_000));
        let at = |id: u64| read.location.iter().find(|location| location.id == id).unwrap();
        let told = read.sample.iter().map(|sample| {
            let stack: Vec<_> =
                sample.location_id.iter().map(|id| (at(*id).address, at(*id).mapping_id)).collect();
            (stack, sample.value.clone())
        });
        assert_eq!(
            told.collect::<Vec<_>>(),
            [
                (vec![(0x1020, 1), (0x1010, 1)], vec![1, 20_000_000]),
                (vec![(0x2010, 2), (0x1010, 1)], vec![3, 60_000_000]),
                (vec![(0x9999, 0)], vec![1, 20_000_000]),
            ]
        );
        assert_eq!(read.location.len(), 4);
    }

    #[test]
    fn empty_profile_is_valid() {
        let empty = profile(&Stacks::new(), &[], (Duration::ZERO, Duration::ZERO), 0);
        assert_eq!((empty.sample.len(), empty.period), (0, 0));
    }
}
