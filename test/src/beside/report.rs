//! The samples of both installations, and their medians.

use std::fmt;

use serde::Serialize;

use crate::load::latency::{median, round};

/// One value of one installation.
pub(super) struct Sample {
    /// What was measured, with its unit.
    pub(super) name: &'static str,
    pub(super) value: f64,
}

#[derive(Debug, Default, Serialize)]
pub struct Report {
    rows: Vec<Row>,
}

#[derive(Debug, Serialize)]
struct Row {
    section: String,
    name: &'static str,
    plain: Vec<f64>,
    tiphys: Vec<f64>,
}

impl Report {
    /// Adds the samples of one round, which both installations have in the same order.
    pub(super) fn add(&mut self, section: &str, plain: &[Sample], tiphys: &[Sample]) {
        for (plain, tiphys) in plain.iter().zip(tiphys) {
            let name = plain.name;
            let known = self.rows.iter().position(|row| row.section == section && row.name == name);
            let index = known.unwrap_or_else(|| {
                self.rows.push(Row {
                    section: section.to_owned(),
                    name,
                    plain: Vec::new(),
                    tiphys: Vec::new(),
                });
                self.rows.len() - 1
            });
            self.rows[index].plain.push(round(plain.value));
            self.rows[index].tiphys.push(round(tiphys.value));
        }
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:46}{:>10}{:>10}{:>8}", "medians", "plain", "Tiphys", "ratio")?;
        for section in self.rows.chunk_by(|one, next| one.section == next.section) {
            write!(f, "\n{}", section[0].section)?;
            for row in section {
                let plain = median(row.plain.iter().copied()).unwrap_or_default();
                let tiphys = median(row.tiphys.iter().copied()).unwrap_or_default();
                write!(f, "\n  {:44}{plain:10.1}{tiphys:10.1}", row.name)?;
                if plain > 0.0 {
                    write!(f, "{:8.3}", tiphys / plain)?;
                }
            }
        }
        Ok(())
    }
}
