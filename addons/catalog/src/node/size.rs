//! The memory that a node takes, and the length of the answers about it. Both are estimates, in bytes.

use std::io;

use serde::Serialize;

use super::{About, Check, Node, Service};

/// Longest sum of the answers about one node. They repeat its checks for each instance, and tags for each check.
pub(crate) const MAX_ANSWERS: usize = 4 << 20;

/// A `String` besides its text, with what the allocator adds.
const TEXT: usize = 48;
/// An entry of a `BTreeMap` of texts, whose nodes are half full; and its first node.
const ENTRY: usize = 2 * TEXT + 48;
const MAP: usize = 640;
/// The entries of the index for a node, an instance, and a name.
const INDEXED: usize = 256;
/// The task that runs a check.
const TASK: usize = 1024;
/// The fields of Consul's JSON for an instance with its node, and for a check.
const INSTANCE_FIELDS: usize = 900;
const CHECK_FIELDS: usize = 200;

impl About {
    pub(crate) fn memory(&self) -> usize {
        // The directory has a copy of the tags.
        let tags: usize = self.tags.iter().map(|tag| 2 * (TEXT + tag.len())).sum();
        let meta = self.meta.iter();
        let tagged = self.tagged_addresses.iter().map(|(name, (address, _))| (name, address));
        let entries: usize = meta.chain(tagged).map(|(name, value)| ENTRY + name.len() + value.len()).sum();
        let maps = usize::from(!self.meta.is_empty()) + usize::from(!self.tagged_addresses.is_empty());
        size_of::<Self>() + INDEXED + 3 * self.name.len() + tags + entries + maps * MAP
    }
}

impl Check {
    fn texts(&self) -> [&str; 5] {
        [&self.id, &self.name, &self.service, &self.output, &self.notes]
    }

    fn memory(&self) -> usize {
        // A header `["a",""],` has 9 bytes, and takes two texts.
        let probe =
            self.probe.as_ref().map_or(0, |probe| TASK + json_length(probe) + 2 * TEXT * probe.headers());
        size_of::<Self>() + self.texts().iter().map(|text| TEXT / 2 + text.len()).sum::<usize>() + probe
    }
}

impl Node {
    /// Without the [`About`] of its services, which nodes can share.
    pub(crate) fn memory(&self) -> usize {
        let service = |it: &Service| size_of::<Service>() + 2 * TEXT + it.id.len() + it.address.len();
        let parts = self.services.iter().map(service).chain(self.checks.iter().map(Check::memory));
        size_of::<Self>() + INDEXED + self.address.len() + parts.sum::<usize>()
    }

    /// As a registration, which may be the only one with its descriptions.
    pub(crate) fn whole_memory(&self) -> usize {
        self.memory() + self.services.iter().map(|it| it.about.memory()).sum::<usize>()
    }

    pub(crate) fn answers(&self) -> usize {
        let address = json_length(&self.address);
        let checks: Vec<_> =
            self.checks.iter().map(|it| CHECK_FIELDS + address + json_length(&it.texts())).collect();
        let instance = |service: &Service| {
            let repeated = json_length(&(&service.about.name, &service.about.tags));
            let own = self.checks.iter().zip(&checks).filter(|(check, _)| check.counts_for(service));
            let own = own.map(|(check, length)| length + if check.service.is_empty() { 0 } else { repeated });
            INSTANCE_FIELDS + 5 * address + json_length(service) + own.sum::<usize>()
        };
        self.services.iter().map(instance).sum()
    }
}

/// Needs no memory for the text.
pub(crate) fn json_length(value: &impl Serialize) -> usize {
    struct Counter(usize);
    impl io::Write for Counter {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0 += bytes.len();
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }
    let mut counter = Counter(0);
    // A value that cannot be written fits nowhere.
    serde_json::to_writer(&mut counter, value).map_or(u32::MAX as usize, |()| counter.0)
}
