use std::collections::BTreeMap;
use std::io::Write as _;
use std::time::Duration;

use flate2::Compression;
use flate2::write::GzEncoder;
use indexmap::IndexSet;
use prost::Message as _;
use tiphys_proto::profile::{Location, Mapping, Profile, Sample, ValueType};

use super::{Error, Stacks, mappings};

/// Builds a profile in pprof's format from the sampled stacks and the code mappings of a process. Sampling `began` at
/// this time since the Unix epoch, `took` this long, and visited the threads `rounds` times.
pub(super) fn profile(
    stacks: &Stacks,
    code: &[mappings::Mapping],
    began: Duration,
    took: Duration,
    rounds: u64,
) -> Profile {
    let mut strings = StringTable::new();
    let count = ValueType { r#type: strings.index("samples"), unit: strings.index("count") };
    let time = ValueType { r#type: strings.index("cpu"), unit: strings.index("nanoseconds") };
    // Samples are late on a busy machine, so each stands for the average interval instead of the planned one.
    let period = saturating_i64(took.as_nanos().checked_div(rounds.into()).unwrap_or_default());

    let mut mapping = Vec::new();
    for (id, mapped) in (1..).zip(code) {
        mapping.push(Mapping {
            id,
            memory_start: mapped.memory.start,
            memory_limit: mapped.memory.end,
            file_offset: mapped.offset,
            filename: strings.index(&mapped.file),
            build_id: strings.index(&mapped.build_id),
        });
    }
    let (sample, location) = samples_and_locations(stacks, code, period);

    Profile {
        sample_type: vec![count, time],
        sample,
        mapping,
        location,
        string_table: strings.0.into_iter().collect(),
        time_nanos: saturating_i64(began.as_nanos()),
        duration_nanos: saturating_i64(took.as_nanos()),
        period_type: Some(time),
        period,
    }
}

/// Converts each stack to a sample, which stands for `period` nanoseconds each time it was seen. Samples refer to their
/// addresses by the IDs of locations, of which each distinct address gets one. All IDs count from 1.
fn samples_and_locations(
    stacks: &Stacks,
    code: &[mappings::Mapping],
    period: i64,
) -> (Vec<Sample>, Vec<Location>) {
    let mut location_ids = BTreeMap::new();
    let mut samples = Vec::new();
    for (stack, times_seen) in stacks {
        let mut location_id = Vec::new();
        for address in stack {
            let next_id = location_ids.len() as u64 + 1;
            location_id.push(*location_ids.entry(*address).or_insert(next_id));
        }
        let times_seen = saturating_i64((*times_seen).into());
        samples.push(Sample { location_id, value: vec![times_seen, times_seen.saturating_mul(period)] });
    }

    let mut locations = Vec::new();
    for (address, id) in location_ids {
        let mapping_index = code.iter().position(|mapping| mapping.memory.contains(&address));
        let mapping_id = mapping_index.map_or(0, |index| index as u64 + 1);
        locations.push(Location { id, mapping_id, address });
    }
    (samples, locations)
}

/// The strings of a profile. Each is stored once, and referred to by its index.
struct StringTable(IndexSet<String>);

impl StringTable {
    fn new() -> Self {
        // pprof requires the first string to be empty.
        Self(IndexSet::from([String::new()]))
    }

    /// Returns the index of `text`, which is added if it is new.
    fn index(&mut self, text: &str) -> i64 {
        let (index, _) = self.0.insert_full(text.to_owned());
        saturating_i64(index as u128)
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
        let written = profile(&stacks, &code, began, Duration::from_secs(2), 100);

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
        let empty = profile(&Stacks::new(), &[], Duration::ZERO, Duration::ZERO, 0);
        assert_eq!((empty.sample.len(), empty.period), (0, 0));
    }
}
