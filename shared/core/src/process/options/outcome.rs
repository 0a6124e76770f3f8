use super::Problems;

impl Problems {
    /// Ends a check. Returns what `build` makes of the checked values, or all problems. `build` returns `None` if a value
    /// is missing, whose problem must have been recorded.
    pub fn finish<T>(self, build: impl FnOnce() -> Option<T>) -> Result<T, Self> {
        if self.is_empty() { build().ok_or(self) } else { Err(self) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn problems_replace_result() {
        assert_eq!(Problems::default().finish(|| Some(1)), Ok(1));
        let mut problems = Problems::default();
        problems.add("a is wrong", "set a");
        assert_eq!(problems.clone().finish(|| Some(1)), Err(problems));
    }
}
