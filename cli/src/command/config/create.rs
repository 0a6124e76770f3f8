//! `config create`: makes the local configuration from the user's answers.

use std::io::{self, BufRead};
use std::path::PathBuf;

use clap::Args;
use kube::config::Kubeconfig;

use crate::failure::{Failure, OrFail as _, Remedy as _};
use crate::operator::Consent;
use crate::operator::local::{Component, LocalConfig, in_home};
use crate::output;

#[derive(Debug, Args)]
pub(crate) struct Create {
    /// Kubeconfig to read; by default ~/.kube/config
    #[arg(long, value_name = "FILE")]
    kubeconfig_path: Option<PathBuf>,
    /// File to write; by default that of --config
    #[arg(long, value_name = "FILE")]
    output_path: Option<PathBuf>,
    #[command(flatten)]
    consent: Consent,
}

impl Create {
    /// Asks the user about each context of the kubeconfig, and writes the answers to `--output-path` or `default_path`. An
    /// existing file is replaced as a whole, after the user has consented.
    pub(super) async fn run(self, default_path: PathBuf) -> Result<(), Failure> {
        let path = self.kubeconfig_path.or_else(|| in_home(".kube/config"));
        let path = path.or_fail("there is no home directory to search for a kubeconfig");
        let path = path.remedy("give --kubeconfig-path")?;
        let kubeconfig = Kubeconfig::read_from(&path)
            .or_fail(format!("cannot read {}", path.display()))
            .remedy("name another kubeconfig with --kubeconfig-path")?;
        let contexts: Vec<String> = kubeconfig.contexts.into_iter().map(|context| context.name).collect();

        let output = self.output_path.unwrap_or(default_path);
        // The file may hold other entries, or something else entirely.
        if std::fs::metadata(&output).is_ok_and(|found| found.len() > 0) {
            let what = format!("this replaces {} and all entries in it", output.display());
            self.consent.obtain(&what).await?;
        }
        let asked = tokio::task::spawn_blocking(move || ask(&contexts, &mut io::stdin().lock())).await;
        let config = asked.or_fail("cannot ask questions")??;
        config.write(&output)?;
        output::finish(&format!("wrote {}", output.display()))
    }
}

/// Builds a configuration by asking for each context whether it belongs to a principal or an agent, and at the end which
/// principal is the default.
fn ask(contexts: &[String], answers: &mut dyn BufRead) -> Result<LocalConfig, Failure> {
    let mut config = LocalConfig::default();
    for context in contexts {
        let question = format!("Context {context}: principal or agent? (leave empty for neither)");
        let kind = answer(&question, answers, |text| matches!(text, "" | "principal" | "agent"))?;
        let entries = match kind.as_str() {
            "principal" => &mut config.contexts.principals,
            "agent" => &mut config.contexts.agents,
            _ => continue,
        };
        let is_word = |text: &str| !text.is_empty() && !text.contains(char::is_whitespace);
        let namespace = answer("Namespace:", answers, is_word)?;
        let name =
            answer("Name of the entry:", answers, |text| is_word(text) && !entries.contains_key(text))?;
        entries.insert(name, Component { kube_context: context.clone(), namespace });
    }
    let principals = &config.contexts.principals;
    if !principals.is_empty() {
        let names: Vec<&str> = principals.keys().map(String::as_str).collect();
        let question = format!("Default principal ({}):", names.join(", "));
        config.default_principal = answer(&question, answers, |text| principals.contains_key(text))?;
    }
    Ok(config)
}

/// Repeats the question until `is_valid` accepts the answer, and returns that answer.
fn answer(
    question: &str,
    answers: &mut dyn BufRead,
    is_valid: impl Fn(&str) -> bool,
) -> Result<String, Failure> {
    loop {
        output::say(question);
        let mut line = String::new();
        if answers.read_line(&mut line).or_fail("cannot read the answer")? == 0 {
            return Err(Failure::new("the answers ended before the last question; nothing was written")
                .remedy("answer at a terminal, or add entries one by one with `config add`"));
        }
        if is_valid(line.trim()) {
            return Ok(line.trim().to_owned());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::operator::installation::Part;

    #[test]
    fn wrong_answer_is_asked_again() {
        let contexts = ["hub", "edge", "other"].map(str::to_owned);
        let answers = "what\nprincipal\nargocd\nmain\nagent\nargo cd\nargocd\nedge-1\n\nnobody\nmain\n";
        let config = ask(&contexts, &mut answers.as_bytes()).unwrap();
        assert_eq!(config.default_principal().unwrap().kube_context, "hub");
        assert_eq!(config.entry(Part::Agent, "edge-1").unwrap().namespace, "argocd");
        assert!(ask(&contexts, &mut "principal\n".as_bytes()).is_err());
    }
}
