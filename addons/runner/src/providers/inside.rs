//! Programs inside a session, through one shell script for all providers.
//!
//! No provider ends a program when its client ends, and some report a lost connection as exit code 0. So
//! - a program has a **mark** in its environment, by which the script finds and ends it with its descendants. Marks
//!   begin with the name of the instance, and a mark also finds those that begin with it;
//! - the script ends its output with a **trailer** that has the exit code. Without one, the outcome is not known.

use std::io;
use std::num::NonZeroU16;
use std::time::Duration;

use tiphys_runs::Name;
use tokio::time::timeout;

use super::spec::ServiceSpec;
use super::{Instance, Provider, Sink, Stdin, program};

const SCRIPT: &str = include_str!("inside.sh");
pub(super) const PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
const TIMEOUT: Duration = Duration::from_mins(1);
const CHECK_SECONDS: u64 = 5;

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error(transparent)]
    Attach(#[from] Box<super::Error>),
    #[error("cannot pass on the output: {0}")]
    Output(#[source] io::Error),
    #[error("{provider} has ended with {code}, and without a result from inside")]
    NoTrailer { provider: Provider, code: i32 },
    #[error("{0} does not answer")]
    Timeout(Provider),
    /// The output says more than the source.
    #[error("{output}")]
    Script { output: String, source: Box<Self> },
    #[error("some processes do not end")]
    End,
    #[error("cannot run a program inside: {0}")]
    CheckImage(#[source] Box<Self>),
    #[error("the session does not have the program")]
    NoProgram,
    #[error("cannot write {0} in the session's directory for temporary files")]
    WriteLog(String),
    #[error("its program has ended; see tiphys-{0}.log in the session")]
    ServiceEnded(Name),
    #[error("nothing listens on port {0}")]
    NotListening(NonZeroU16),
    #[error("its check exits with {0}")]
    CheckService(i32),
}

/// A new mark for one program.
pub(super) fn mark(instance: &Instance) -> String {
    format!("{}:run:{}", instance.name, Name::random())
}

fn service_mark(instance: &Instance, service: &Name) -> String {
    format!("{}:service:{service}:", instance.name)
}

fn script(verb: &str, mark: &str, arguments: &[String]) -> Vec<String> {
    let words = ["/bin/sh", "-c", SCRIPT, "tiphys", verb, mark];
    words.into_iter().map(str::to_owned).chain(arguments.iter().cloned()).collect()
}

/// Runs a program, and ends the processes that it leaves behind; a success has the exit code `left_behind` then. The script ends
/// it after `seconds` by itself.
///
/// With a terminal, the exit code is that of the provider, which may be wrong.
pub(super) async fn run(
    instance: &Instance,
    mark: &str,
    (seconds, left_behind): (u64, u8),
    argv: &[String],
    stdin: Stdin,
    sink: &mut dyn Sink,
) -> Result<i32, Error> {
    let terminal = stdin == Stdin::Terminal;
    let mut words = vec!["env".to_owned(), format!("TIPHYS_MARK={mark}")];
    words.extend(terminal.then(|| "TERM=xterm".to_owned()));
    let verb = if terminal { "terminal" } else { "run" };
    words.extend(script(verb, mark, &[&[seconds.to_string(), left_behind.to_string()], argv].concat()));
    if terminal {
        Ok(instance.attach(&words, stdin, sink).await.map_err(Box::new)?)
    } else {
        traced(instance, mark, &words, stdin, sink).await
    }
}

/// Returns the code in the trailer.
async fn traced(
    instance: &Instance,
    mark: &str,
    argv: &[String],
    stdin: Stdin,
    sink: &mut dyn Sink,
) -> Result<i32, Error> {
    let mut trailer = Trailer::new(mark, sink);
    let attached = instance.attach(argv, stdin, &mut trailer).await;
    match trailer.finish().map_err(Error::Output)? {
        Some(code) => Ok(code.into()),
        None => Err(Error::NoTrailer { provider: instance.provider, code: attached.map_err(Box::new)? }),
    }
}

/// Calls a verb that prints nothing but errors.
async fn call(instance: &Instance, verb: &str, mark: &str, arguments: &[String]) -> Result<i32, Error> {
    let mut errors = Errors::default();
    let called =
        timeout(TIMEOUT, traced(instance, mark, &script(verb, mark, arguments), Stdin::Empty, &mut errors))
            .await;
    let called = called.map_err(|_| Error::Timeout(instance.provider))?;
    called.map_err(|error| errors.or(error))
}

/// Ends the programs with this mark: TERM, and KILL after 5 s. Returns whether it found any.
pub(super) async fn end(instance: &Instance, mark: &str) -> Result<bool, Error> {
    match call(instance, "end", mark, &[]).await? {
        0 => Ok(false),
        1 => Ok(true),
        _ => Err(Error::End),
    }
}

/// Fails if the image lacks a tool of the script.
pub(super) async fn check_image(instance: &Instance) -> Result<(), Error> {
    let (argv, mut errors) = (["sleep", "0"].map(str::to_owned), Errors::default());
    let ran = run(instance, &mark(instance), (TIMEOUT.as_secs(), 0), &argv, Stdin::Empty, &mut errors).await;
    ran.map(drop).map_err(|error| Error::CheckImage(errors.or(error).into()))
}

/// Starts a service unless it is running.
pub(crate) async fn start_service(instance: &Instance, name: &Name, argv: &[String]) -> Result<(), Error> {
    let log = format!("tiphys-{name}.log");
    match call(instance, "serve", &service_mark(instance, name), &[std::slice::from_ref(&log), argv].concat())
        .await?
    {
        0 => Ok(()),
        1 => Err(Error::NoProgram),
        _ => Err(Error::WriteLog(log)),
    }
}

pub(crate) async fn stop_service(instance: &Instance, name: &Name) -> Result<(), Error> {
    end(instance, &service_mark(instance, name)).await.map(drop)
}

/// # Errors
/// The reason for which the service is not healthy.
pub(crate) async fn check_service(
    instance: &Instance,
    name: &Name,
    service: &ServiceSpec,
) -> Result<(), Error> {
    let code =
        call(instance, "probe", &service_mark(instance, name), &[format!("{:04X}", service.port)]).await?;
    let (is_running, is_listening) = (code & 1 != 0, code & 2 != 0);
    if !is_running && !service.argv.is_empty() {
        return Err(Error::ServiceEnded(name.clone()));
    } else if service.check.is_empty() {
        return if is_listening { Ok(()) } else { Err(Error::NotListening(service.port)) };
    }
    match run(
        instance,
        &mark(instance),
        (CHECK_SECONDS, 0),
        &service.check,
        Stdin::Empty,
        &mut Errors::default(),
    )
    .await?
    {
        0 => Ok(()),
        code => Err(Error::CheckService(code)),
    }
}

/// Keeps the beginning of the output.
#[derive(Default)]
struct Errors(Vec<u8>);

impl Errors {
    fn or(&self, error: Error) -> Error {
        if self.0.is_empty() {
            return error;
        }
        Error::Script { output: program::summary(&String::from_utf8_lossy(&self.0)), source: error.into() }
    }
}

impl Sink for Errors {
    fn stdout(&mut self, bytes: &[u8]) -> io::Result<()> {
        // Docker prints some of its own errors here.
        self.stderr(bytes)
    }

    fn stderr(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.0.extend(bytes.iter().take(4096_usize.saturating_sub(self.0.len())));
        Ok(())
    }
}

/// Takes the trailer out of the standard output.
struct Trailer<'a> {
    /// The trailer up to its code. Its first byte occurs in it only once.
    head: Vec<u8>,
    /// Output that may be the beginning of the trailer.
    held: Vec<u8>,
    code: Option<u8>,
    sink: &'a mut dyn Sink,
}

impl<'a> Trailer<'a> {
    const FIRST: u8 = 0x1e;

    fn new(mark: &str, sink: &'a mut dyn Sink) -> Self {
        Self { head: [&[Self::FIRST], mark.as_bytes(), b"="].concat(), held: Vec::new(), code: None, sink }
    }

    fn finish(self) -> io::Result<Option<u8>> {
        self.sink.stdout(&self.held)?;
        Ok(self.code)
    }
}

impl Sink for Trailer<'_> {
    fn stdout(&mut self, bytes: &[u8]) -> io::Result<()> {
        if self.held.is_empty() && !bytes.contains(&Self::FIRST) {
            return self.sink.stdout(bytes);
        }
        let mut passed = Vec::with_capacity(bytes.len());
        for &byte in bytes {
            let code = self.held.get(self.head.len()..);
            let continues = match code {
                None => self.head[self.held.len()] == byte,
                Some(digits) => digits.len() < 3 && byte.is_ascii_digit(),
            };
            if continues {
                self.held.push(byte);
            } else if let Some(code) =
                code.filter(|_| byte == b'\n').and_then(|code| str::from_utf8(code).ok()?.parse().ok())
            {
                self.code = Some(code);
                self.held.clear();
            } else {
                passed.append(&mut self.held);
                if byte == Self::FIRST { self.held.push(byte) } else { passed.push(byte) }
            }
        }
        self.sink.stdout(&passed)
    }

    fn stderr(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.sink.stderr(bytes)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn filtered(bytes: &[u8], piece: usize) -> (Vec<u8>, Option<u8>) {
        let mut kept = Errors::default();
        let mut trailer = Trailer::new("m", &mut kept);
        bytes.chunks(piece).for_each(|bytes| trailer.stdout(bytes).unwrap());
        let code = trailer.finish().unwrap();
        (kept.0, code)
    }

    proptest! {
        #[test]
        fn trailer_is_removed_and_nothing_else(output in "[\x1em=07x]{0,40}", code: u8, piece in 1..9_usize) {
            let whole = format!("{output}\x1em={code}\n");
            prop_assert_eq!(filtered(whole.as_bytes(), piece), (output.into_bytes(), Some(code)));
            let cut = &whole.as_bytes()[..whole.len() - 1];
            prop_assert_eq!(filtered(cut, piece), (cut.to_vec(), None));
        }
    }
}
