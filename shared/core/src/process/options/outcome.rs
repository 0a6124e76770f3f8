use super::Problems;

impl Problems {
    /// Ends a check of options: returns the recorded problems if there are any, and otherwise the result of `build`.
    /// `build` may return `None` only if a value is missing because of a recorded problem.
    pub fn finish<T>(self, build: impl FnOnce() -> Option<T>) -> Result<T, Self> {
        if !self.is_empty() {
            return Err(self);
        }
        build().ok_or(self)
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
