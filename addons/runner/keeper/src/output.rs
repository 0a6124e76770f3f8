//! Writes the output of a command into files, within its limit. A byte that was written never changes, so readers can
//! resume at any offset.

use std::fs::{self, File};
use std::io::{self, Read as _, Seek as _, SeekFrom, Write as _};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::time::{Instant, SystemTime};

use crate::{CAST, STDOUT};

/// Output leaves these bytes of the disk free, so that further commands can start.
const RESERVE: u64 = 8 << 20;
/// Bytes between two looks at the disk. Less output is written even into the reserve.
const UNCHECKED: u64 = 1 << 20;

/// The bytes that this account can still write to the disk of `file`.
pub fn free_bytes(file: &File) -> io::Result<u64> {
    let disk = rustix::fs::fstatvfs(file)?;
    let blocks = if rustix::process::geteuid().is_root() { disk.f_bfree } else { disk.f_bavail };
    // Some file systems report no size.
    Ok(if disk.f_blocks == 0 { u64::MAX } else { blocks.saturating_mul(disk.f_frsize) })
}

/// Counts the bytes since the last look at the disk.
#[derive(Default)]
struct DiskGuard(u64);

impl DiskGuard {
    fn admit(&mut self, file: &File, bytes: u64) -> io::Result<()> {
        self.0 += bytes;
        if self.0 >= UNCHECKED {
            self.0 = 0;
            if free_bytes(file)? < RESERVE + bytes {
                return Err(io::Error::other("its disk is full"));
            }
        }
        Ok(())
    }
}

fn append_to(path: &Path) -> io::Result<File> {
    File::options().append(true).open(path)
}

/// Standard output or standard error. The first half of the limit is written at once, the last half at the end.
pub(crate) struct Log {
    path: PathBuf,
    file: File,
    /// Bytes that `file` still takes at once.
    room: u64,
    /// A ring of `ring_size` bytes in a file without a name, for all later bytes.
    ring: Option<File>,
    ring_size: u64,
    later: u64,
    disk: DiskGuard,
}

impl Log {
    pub(crate) fn open(path: PathBuf, limit: u64) -> io::Result<Self> {
        let (room, file) = (limit / 2, append_to(&path)?);
        Ok(Self {
            path,
            file,
            room,
            ring: None,
            ring_size: (limit - room).max(1),
            later: 0,
            disk: DiskGuard::default(),
        })
    }

    pub(crate) fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.disk.admit(&self.file, bytes.len() as u64)?;
        let (now, mut later) = bytes.split_at(self.room.min(bytes.len() as u64) as usize);
        self.file.write_all(now)?;
        self.room -= now.len() as u64;
        while !later.is_empty() {
            let ring = match &self.ring {
                Some(ring) => ring,
                None => {
                    let path = self.path.with_extension("ring");
                    let ring = File::options().read(true).write(true).create_new(true).open(&path)?;
                    fs::remove_file(path)?;
                    self.ring.insert(ring)
                }
            };
            let at = self.later % self.ring_size;
            let (piece, rest) = later.split_at((self.ring_size - at).min(later.len() as u64) as usize);
            ring.write_all_at(piece, at)?;
            self.later += piece.len() as u64;
            later = rest;
        }
        Ok(())
    }

    /// Appends the last half. Returns the number of bytes that are missing before it.
    pub(crate) fn finish(&mut self) -> io::Result<u64> {
        let Some(mut ring) = self.ring.take() else { return Ok(0) };
        let missing = self.later.saturating_sub(self.ring_size);
        self.disk.admit(&self.file, self.later - missing)?;
        let oldest = missing % self.ring_size;
        for (from, length) in [(oldest, u64::MAX), (0, oldest)] {
            ring.seek(SeekFrom::Start(from))?;
            io::copy(&mut (&ring).take(length), &mut self.file)?;
        }
        Ok(missing)
    }
}

/// The output of a terminal, as it is and as asciicast v2. Writes fail when the recording has reached its limit.
pub(crate) struct Recording {
    raw: File,
    cast: File,
    room: u64,
    began: Instant,
    /// The first bytes of a character. JSON takes only whole ones.
    partial: Vec<u8>,
    disk: DiskGuard,
}

impl Recording {
    pub(crate) fn open(directory: &Path, [width, height]: [u16; 2], limit: u64) -> io::Result<Self> {
        let mut cast = append_to(&directory.join(CAST))?;
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
        let head = format!("{{\"version\":2,\"width\":{width},\"height\":{height},\"timestamp\":{now}}}\n");
        cast.write_all(head.as_bytes())?;
        let raw = append_to(&directory.join(STDOUT))?;
        Ok(Self {
            raw,
            cast,
            room: limit,
            began: Instant::now(),
            partial: Vec::new(),
            disk: DiskGuard::default(),
        })
    }

    pub(crate) fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.partial.extend_from_slice(bytes);
        let last = self.partial.utf8_chunks().last().map_or(&[][..], |chunk| chunk.invalid());
        let is_cut = str::from_utf8(last).is_err_and(|error| error.error_len().is_none());
        let whole = self.partial.len() - if is_cut { last.len() } else { 0 };
        let rest = self.partial.split_off(whole);
        let text = std::mem::replace(&mut self.partial, rest);
        // The recording comes first: no user sees a byte that it lacks.
        self.event('o', &String::from_utf8_lossy(&text))?;
        self.raw.write_all(bytes)
    }

    pub(crate) fn resize(&mut self, [width, height]: [u16; 2]) -> io::Result<()> {
        self.event('r', &format!("{width}x{height}"))
    }

    fn event(&mut self, kind: char, text: &str) -> io::Result<()> {
        let seconds = self.began.elapsed().as_secs_f64();
        let line = format!("[{seconds:.6},\"{kind}\",{}]\n", serde_json::to_string(text)?);
        let room = self.room.checked_sub(line.len() as u64);
        self.room = room.ok_or_else(|| io::Error::other("the limit `output` of the command is reached"))?;
        self.disk.admit(&self.cast, line.len() as u64)?;
        self.cast.write_all(line.as_bytes())
    }
}
