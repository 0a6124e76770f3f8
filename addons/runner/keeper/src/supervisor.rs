//! Follows a command from its start until none of its processes is left.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::OFlags;
use rustix::io::Errno;
use rustix::process::{Pid, Signal};

use crate::child::read;
use crate::input::Input;
use crate::output::{Log, Recording};
use crate::redactor::{Redactor, redaction};
use crate::{
    CONTROL, Control, End, Exit, INPUT, Launch, Leftovers, Memory, STDERR, STDOUT, child, descendants,
};

/// Time for processes to end by themselves after the command has, such as a `tee` that writes its last lines.
const LINGER: Duration = Duration::from_secs(1);
/// Time between TERM and KILL.
pub const GRACE: Duration = Duration::from_secs(10);
/// KILL is repeated, because a process can fork while the others are looked for.
const KILL_INTERVAL: Duration = Duration::from_millis(100);
const MAX_KILLS: u32 = 300;
/// Time for which a terminal's unfinished line, such as a prompt, is held back for redaction.
const HOLD: Duration = Duration::from_millis(20);
/// A terminal tells of its timeout this long before it, or when a quarter is left.
const NOTICE: Duration = Duration::from_mins(1);
const BUFFER: usize = 64 << 10;

/// `kept` gets the streams to which processes that stay may still write.
pub(crate) fn run(directory: &Path, launch: &Launch, kept: &mut Vec<File>) -> Exit {
    let prepare = || {
        // Signals for the runner's terminal or process group do not reach another session.
        rustix::process::setsid()?;
        let (command, sources, input) = child::prepare(launch)?;
        let expressions = launch.redact.iter().map(|text| redaction(text).map_err(io::Error::other));
        let expressions = expressions.collect::<io::Result<Vec<_>>>()?;
        let mut streams = Vec::new();
        for (source, name) in sources.into_iter().zip([STDOUT, STDERR]) {
            let sink = match launch.terminal {
                Some(size) => Sink::Recording(Recording::open(directory, size, launch.output_limit)?),
                None => Sink::Log(Log::open(directory.join(name), launch.output_limit)?),
            };
            let redactor = (!expressions.is_empty()).then(|| Redactor::new(expressions.clone()));
            streams.push(Stream { name, source, is_open: true, redactor, sink, failure: None });
        }
        let input = input
            .map(|target| open_fifo(&directory.join(INPUT)).map(|fifo| Input::new(fifo, target)))
            .transpose()?;
        io::Result::Ok((command, streams, open_fifo(&directory.join(CONTROL))?, input, child::reaper()?))
    };
    let (command, streams, control, input, (reaper, reaped)) = match prepare() {
        Ok(prepared) => prepared,
        Err(error) => return Exit::without_output(End::NotStarted, format!("it cannot be started: {error}")),
    };
    let (began, memory) = (Instant::now(), Memory::read());
    let pid = match command.spawn() {
        Ok(pid) => pid,
        Err(error) => return not_executed(launch, &error),
    };
    let timeout = Duration::from_secs(launch.timeout_seconds);
    let mut supervisor = Supervisor {
        pid,
        began,
        streams,
        control,
        input,
        has_terminal: launch.terminal.is_some(),
        leftovers: launch.leftovers,
        reaped,
        phase: Phase::Running,
        deadline: timeout,
        notice: launch.terminal.map(|_| timeout - NOTICE.min(timeout / 4)),
        held_until: None,
        code: None,
        cause: None,
        has_left_processes: false,
        is_cut: false,
        notes: Vec::new(),
    };
    if let Err(error) = reaper.send(pid).map_err(io::Error::other).and_then(|()| supervisor.follow()) {
        descendants::signal(pid, &[Signal::KILL]);
        supervisor.notes.push(error.to_string());
        supervisor.code = None;
    }
    // The kernel counts for the whole cgroup, so a command that has succeeded was not the victim.
    if supervisor.code != Some(0)
        && let Some(now) = Memory::read().filter(|now| memory.is_some_and(|before| now.kills > before.kills))
    {
        supervisor.notes.push(format!("the kernel killed a process meanwhile: {}", now.shortage()));
    }
    supervisor.finish(directory, launch, kept)
}

/// Reads until all writers are gone. A daemon would die of SIGPIPE at its first line of log.
pub(crate) fn discard(mut sources: Vec<File>) -> io::Result<()> {
    let mut buffer = vec![0; BUFFER];
    loop {
        sources.retain(|source| matches!(read(source, &mut buffer), Ok(None | Some(1..))));
        let mut files: Vec<_> = sources.iter().map(|file| PollFd::new(file, PollFlags::IN)).collect();
        if files.is_empty() {
            return Ok(());
        }
        rustix::io::retry_on_intr(|| poll(&mut files, None))?;
    }
}

fn not_executed(launch: &Launch, error: &io::Error) -> Exit {
    let (program, directory) = (&launch.argv[0], launch.directory.display());
    let (code, note) = match error.kind() {
        _ if !launch.directory.is_dir() => (126, format!("its directory {directory} does not exist")),
        ErrorKind::NotFound => (127, format!("the program {program}, or its interpreter, does not exist")),
        _ => (126, format!("the program {program} cannot be executed in {directory}: {error}")),
    };
    Exit::without_output(End::NotExecuted(code), note)
}

/// Opens it for writing, too, so that it does not end with the runner.
fn open_fifo(path: &Path) -> io::Result<File> {
    File::options().read(true).write(true).custom_flags(OFlags::NONBLOCK.bits() as i32).open(path)
}

enum Sink {
    Log(Log),
    Recording(Recording),
}

struct Stream {
    name: &'static str,
    source: File,
    is_open: bool,
    redactor: Option<Redactor>,
    sink: Sink,
    /// After it, output is read and dropped: a full disk does not stop a command halfway.
    failure: Option<io::Error>,
}

impl Stream {
    /// Moves one piece of output. Returns false if there was none.
    fn pump(&mut self, buffer: &mut [u8]) -> io::Result<bool> {
        let Some(length) = read(&self.source, buffer)? else { return Ok(false) };
        self.is_open = length > 0;
        match &mut self.redactor {
            None => self.write(&buffer[..length]),
            Some(redactor) => {
                let mut redacted = Vec::new();
                redactor.push(&buffer[..length], &mut redacted);
                self.write(&redacted);
            }
        }
        Ok(self.is_open)
    }

    fn flush(&mut self) {
        let mut redacted = Vec::new();
        if let Some(redactor) = &mut self.redactor {
            redactor.flush(&mut redacted);
        }
        self.write(&redacted);
    }

    fn write(&mut self, bytes: &[u8]) {
        if bytes.is_empty() || self.failure.is_some() {
            return;
        }
        let written = match &mut self.sink {
            Sink::Log(log) => log.write(bytes),
            Sink::Recording(recording) => recording.write(bytes),
        };
        self.failure = written.err();
        // The FIFO is full if no runner reads it. One that comes back looks at the files anyway.
        _ = rustix::io::write(io::stdout(), b".");
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    Running,
    Terminated,
    /// With the number of attempts.
    Killed(u32),
}

/// The reason for which the supervisor has ended a command.
#[derive(Clone, Copy)]
enum Cause {
    Timeout,
    Cancel,
    Shutdown,
}

struct Supervisor {
    pid: Pid,
    began: Instant,
    streams: Vec<Stream>,
    control: File,
    input: Option<Input>,
    /// The terminal is the one stream then.
    has_terminal: bool,
    leftovers: Leftovers,
    reaped: File,
    phase: Phase,
    /// End of the phase, from `began`.
    deadline: Duration,
    /// The time at which the terminal tells of its timeout.
    notice: Option<Duration>,
    held_until: Option<Duration>,
    code: Option<i32>,
    cause: Option<Cause>,
    has_left_processes: bool,
    /// Processes that were left behind could still write output when they were ended.
    is_cut: bool,
    notes: Vec<String>,
}

impl Supervisor {
    fn follow(&mut self) -> io::Result<()> {
        let mut buffer = vec![0; BUFFER];
        loop {
            self.wait()?;
            for stream in self.streams.iter_mut().filter(|stream| stream.is_open) {
                stream.pump(&mut buffer)?;
            }
            match read(&self.reaped, &mut buffer[..1])? {
                Some(0) => break,
                Some(_) => {
                    self.code = Some(buffer[0].into());
                    if self.phase == Phase::Running {
                        self.deadline = self.began.elapsed() + LINGER;
                    }
                }
                None => {}
            }
            self.obey()?;
            self.serve_terminal();
            self.input.as_mut().map_or(Ok(()), |input| input.pump(&mut buffer))?;
            if self.began.elapsed() >= self.deadline {
                if self.leftovers == Leftovers::Keep && self.code.is_some() && self.phase == Phase::Running {
                    break;
                }
                self.escalate()?;
            }
        }
        for stream in &mut self.streams {
            // Bounded, because a process that is no descendant may have been handed the pipe. A pipe holds 1 MiB at
            // most, and a terminal gives 4 KiB at a time.
            for _ in 0..256 {
                if !stream.pump(&mut buffer)? {
                    break;
                }
            }
        }
        Ok(())
    }

    fn wait(&self) -> io::Result<()> {
        let sources = self.streams.iter().filter(|stream| stream.is_open).map(|stream| &stream.source);
        let readable =
            sources.chain([&self.control, &self.reaped]).map(|file| PollFd::new(file, PollFlags::IN));
        let mut files: Vec<_> = readable.chain(self.input.as_ref().map(Input::awaited)).collect();
        let until = self.held_until.into_iter().chain(self.notice).fold(self.deadline, Duration::min);
        let left = until.saturating_sub(self.began.elapsed()).min(Duration::from_hours(1));
        match poll(&mut files, Some(&Timespec::try_from(left).map_err(io::Error::other)?)) {
            Ok(_) | Err(Errno::INTR) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    fn obey(&mut self) -> io::Result<()> {
        let mut message = [0; 5];
        if read(&self.control, &mut message)? != Some(message.len()) {
            return Ok(());
        }
        match (Control::decode(message), &mut self.streams[0]) {
            (Some(Control::Cancel), _) => self.terminate(Some(Cause::Cancel)),
            (Some(Control::Shutdown), _) => self.terminate(Some(Cause::Shutdown)),
            (Some(Control::EndOfInput), _) => self.input.iter_mut().for_each(Input::end),
            (
                Some(Control::Resize(size)),
                Stream { source, sink: Sink::Recording(recording), failure: failure @ None, .. },
            ) => *failure = child::resize(source, size).and_then(|()| recording.resize(size)).err(),
            (Some(Control::Resize(_)) | None, _) => {}
        }
        Ok(())
    }

    fn serve_terminal(&mut self) {
        let (true, [terminal]) = (self.has_terminal, self.streams.as_mut_slice()) else { return };
        // A terminal that is not recorded takes no keys.
        if !terminal.is_open || terminal.failure.is_some() {
            self.input.iter_mut().for_each(Input::close);
        }
        let now = self.began.elapsed();
        if self.notice.take_if(|notice| now >= *notice).is_some()
            && self.code.is_none()
            && self.phase == Phase::Running
        {
            let left = self.deadline.saturating_sub(now).as_secs_f64();
            terminal.write(
                format!("\r\n\x07tiphys: this terminal ends in {left:.0} s, at its timeout\r\n").as_bytes(),
            );
        }
        if self.held_until.is_some_and(|until| now >= until) {
            terminal.flush();
        }
        let is_holding = terminal.redactor.as_ref().is_some_and(Redactor::is_holding);
        self.held_until = is_holding.then_some(self.held_until.unwrap_or(now + HOLD));
        if terminal.failure.is_some() {
            self.terminate(None);
        }
    }

    fn terminate(&mut self, cause: Option<Cause>) {
        // After the command's end, only the deadline can tell whether processes are left.
        let is_lingering = self.code.is_some() && !matches!(cause, Some(Cause::Timeout));
        if self.phase != Phase::Running || is_lingering {
            return;
        }
        match self.code {
            None => self.cause = cause,
            Some(_) => {
                self.is_cut = self.streams.iter().any(|stream| stream.is_open);
                self.has_left_processes = true;
            }
        }
        // Interactive shells ignore TERM, and stopped processes handle no signal.
        let signals = [Signal::HUP, Signal::TERM, Signal::CONT];
        descendants::signal(self.pid, &signals[usize::from(!self.has_terminal)..]);
        (self.phase, self.deadline) = (Phase::Terminated, self.began.elapsed() + GRACE);
    }

    fn escalate(&mut self) -> io::Result<()> {
        let kills = match self.phase {
            Phase::Running => {
                self.terminate(Some(Cause::Timeout));
                return Ok(());
            }
            Phase::Terminated => 0,
            Phase::Killed(MAX_KILLS) => {
                return Err(io::Error::other("some of its processes cannot be killed"));
            }
            Phase::Killed(kills) => kills,
        };
        descendants::signal(self.pid, &[Signal::KILL]);
        (self.phase, self.deadline) = (Phase::Killed(kills + 1), self.began.elapsed() + KILL_INTERVAL);
        Ok(())
    }

    fn finish(self, directory: &Path, launch: &Launch, kept: &mut Vec<File>) -> Exit {
        let Self { streams, mut notes, began, .. } = self;
        let fails = self.has_left_processes && self.leftovers != Leftovers::End;
        if self.has_left_processes {
            let remedy = if fails { "; `leftovers: keep` in its file lets them run" } else { "" };
            notes.insert(0, format!("it left processes behind, which were ended{remedy}"));
        }
        let seconds = began.elapsed().as_secs_f64();
        let end = match (self.code, self.cause) {
            (None, _) => End::Lost,
            (Some(0), None) if fails => End::LeftBehind,
            (Some(code), None) => End::Exited(code),
            (Some(code), Some(Cause::Cancel)) => End::Cancelled(code),
            (Some(code), Some(Cause::Shutdown)) => {
                notes.insert(0, "it was ended because the runner stops".to_owned());
                End::Cancelled(code)
            }
            (Some(_), Some(Cause::Timeout)) => {
                notes.insert(0, format!("timed out after {} s", launch.timeout_seconds));
                End::TimedOut
            }
        };
        let mut complete = end != End::Lost && !self.is_cut;
        for mut stream in streams {
            stream.flush();
            let Stream { name, sink, failure, source, is_open, .. } = stream;
            kept.extend((is_open && self.leftovers == Leftovers::Keep).then_some(source));
            let note = match (sink, failure) {
                (Sink::Recording(_), None) => continue,
                (Sink::Recording(_), Some(error)) => {
                    format!("it was ended, as it cannot be recorded: {error}")
                }
                (Sink::Log(mut log), failure) => match failure.map_or_else(|| log.finish(), Err) {
                    Ok(0) => continue,
                    Ok(missing) => format!(
                        "{missing} bytes are missing in the middle of {name}; raise `output` in the command's file"
                    ),
                    Err(error) => {
                        format!("the end of {name} is missing, as the runner cannot write it: {error}")
                    }
                },
            };
            notes.push(note);
            complete = false;
        }
        let bytes =
            [STDOUT, STDERR].map(|name| fs::metadata(directory.join(name)).map_or(0, |file| file.len()));
        Exit { end, notes, seconds, bytes, complete }
    }
}
