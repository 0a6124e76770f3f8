//! Reads metrics in Prometheus' text format.

use serde_json::Deserializer;

/// One line of a page of metrics: the value of one series.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Sample {
    pub(crate) name: String,
    pub(crate) labels: Vec<(String, String)>,
    pub(crate) value: f64,
}

impl Sample {
    pub(crate) fn label(&self, name: &str) -> Option<&str> {
        self.labels.iter().find(|(key, _)| key == name).map(|(_, value)| value.as_str())
    }
}

/// Parses the text format, and skips lines that are not samples.
pub(crate) fn parse(text: &str) -> Vec<Sample> {
    text.lines().filter(|line| !line.starts_with('#')).filter_map(sample).collect()
}

/// Parses a line such as `name{label="text"} 1`, or returns `None` if it has another form.
fn sample(line: &str) -> Option<Sample> {
    let line = line.trim();
    let end = line.find(|c: char| c == '{' || c.is_whitespace())?;
    let (name, rest) = line.split_at(end);
    let (labels, rest) = match rest.strip_prefix('{') {
        Some(rest) => labels(rest)?,
        None => (Vec::new(), rest),
    };
    let value = rest.split_whitespace().next()?.parse().ok()?;
    Some(Sample { name: name.to_owned(), labels, value })
}

type Labels = Vec<(String, String)>;

/// Parses the labels that follow an opening brace. Returns them, and the rest of the line after the closing brace.
fn labels(mut rest: &str) -> Option<(Labels, &str)> {
    let mut labels = Vec::new();
    loop {
        rest = rest.trim_start_matches([',', ' ']);
        if let Some(rest) = rest.strip_prefix('}') {
            return Some((labels, rest));
        }
        let (key, after) = rest.split_once('=')?;
        // Values are quoted and escaped as in JSON. Names of agents have no control characters, which JSON forbids.
        let mut values = Deserializer::from_str(after).into_iter::<String>();
        labels.push((key.trim().to_owned(), values.next()?.ok()?));
        rest = &after[values.byte_offset()..];
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn samples_are_parsed_and_malformed_lines_skipped() {
        let text = "# HELP a b\n# TYPE a gauge\na 1\nb{x=\"y\",z=\"say \\\"hi\\\"\\\\ }\"} 2.5 1700000000\n\
                    broken{x=\"y\nc{} +Inf\nnonsense\nd{x=} 1\n";
        let samples = parse(text);
        let names: Vec<&str> = samples.iter().map(|sample| sample.name.as_str()).collect();
        assert_eq!(names, ["a", "b", "c"]);
        assert_eq!(samples[1].label("z"), Some("say \"hi\"\\ }"));
        assert_eq!(samples[1].value.to_string(), "2.5");
        assert!(samples[2].value.is_infinite());
    }
}
