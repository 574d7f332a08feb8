//! Evaluates Calico's selector language, such as `app == 'web' && !has(canary)`.

use super::label::Label;

const MAX_DEPTH: usize = 32;

/// `None` if the result depends on an unknown label.
type Verdict = Option<bool>;

/// Returns false only if `selector` is valid and certainly does not match.
pub(super) fn may_match<'a>(selector: &str, lookup: &dyn Fn(&str) -> Label<'a>) -> bool {
    let mut parser = Parser { rest: selector, lookup };
    parser.any_of(0) != Some(Some(false)) || !parser.rest.trim().is_empty()
}

/// Each method returns `None` for a syntax error.
struct Parser<'s, 'a> {
    rest: &'s str,
    lookup: &'s dyn Fn(&str) -> Label<'a>,
}

impl<'s> Parser<'s, '_> {
    fn any_of(&mut self, depth: usize) -> Option<Verdict> {
        let mut verdict = self.all_of(depth)?;
        while self.accept("||") {
            verdict = not(and(not(verdict), not(self.all_of(depth)?)));
        }
        Some(verdict)
    }

    fn all_of(&mut self, depth: usize) -> Option<Verdict> {
        let mut verdict = self.term(depth)?;
        while self.accept("&&") {
            verdict = and(verdict, self.term(depth)?);
        }
        Some(verdict)
    }

    fn term(&mut self, depth: usize) -> Option<Verdict> {
        if depth > MAX_DEPTH {
            return None;
        } else if self.accept("!") {
            return self.term(depth + 1).map(not);
        }
        let verdict = match self.word() {
            "" if self.accept("(") => self.any_of(depth + 1)?,
            "" => return None,
            "all" if self.accept("(") => Some(true),
            // This selects only endpoints outside namespaces.
            "global" if self.accept("(") => Some(false),
            "has" if self.accept("(") => (self.lookup)(self.word()).satisfies(|_| true),
            key => return self.comparison((self.lookup)(key)),
        };
        self.accept(")").then_some(verdict)
    }

    fn comparison(&mut self, label: Label<'_>) -> Option<Verdict> {
        let is_negated = self.accept("!=");
        let test: fn(&str, &str) -> bool = if is_negated || self.accept("==") {
            |value, text| value == text
        } else if self.accept("contains") {
            |value, text| value.contains(text)
        } else if self.accept("starts") && self.accept("with") {
            |value, text| value.starts_with(text)
        } else if self.accept("ends") && self.accept("with") {
            |value, text| value.ends_with(text)
        } else {
            let is_negated = self.accept("not");
            let set = self.set()?;
            let verdict = label.satisfies(|it| set.contains(&it));
            return Some(verdict.map(|it| it != is_negated));
        };
        let text = self.string()?;
        Some(label.satisfies(|it| test(it, text)).map(|it| it != is_negated))
    }

    fn set(&mut self) -> Option<Vec<&'s str>> {
        (self.accept("in") && self.accept("{")).then_some(())?;
        let mut values = Vec::new();
        while !self.accept("}") {
            values.push(self.string()?);
            self.accept(",");
        }
        Some(values)
    }

    fn string(&mut self) -> Option<&'s str> {
        let quote = ["'", "\""].into_iter().find(|it| self.accept(it))?;
        let text;
        (text, self.rest) = self.rest.split_once(quote)?;
        Some(text)
    }

    fn word(&mut self) -> &'s str {
        let text = self.rest.trim_start();
        let end = text.find(|it: char| !it.is_ascii_alphanumeric() && !"_./-".contains(it));
        let word;
        (word, self.rest) = text.split_at(end.unwrap_or(text.len()));
        word
    }

    fn accept(&mut self, token: &str) -> bool {
        let rest = self.rest.trim_start().strip_prefix(token);
        self.rest = rest.unwrap_or(self.rest);
        rest.is_some()
    }
}

fn not(verdict: Verdict) -> Verdict {
    verdict.map(|it| !it)
}

fn and(left: Verdict, right: Verdict) -> Verdict {
    match (left, right) {
        (Some(false), _) | (_, Some(false)) => Some(false),
        _ => left.and(right),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    fn lookup(key: &str) -> Label<'static> {
        match key {
            "app" => Label::Value("web-1"),
            "unknown" => Label::Unknown,
            _ => Label::Absent,
        }
    }

    #[test]
    fn only_a_selector_that_certainly_fails_does_not_match() {
        let deep = format!("{}has(x){}", "(".repeat(9999), ")".repeat(9999));
        for selector in [
            "",
            "all()",
            "app == 'web-1' && !has(x)",
            "x != \"a\" && x not in {'a'}",
            "has(x) || app in {'a', 'web-1'} && app ends with '1'",
            "unknown == 'a'",
            "!(unknown == 'a')",
            "has(x) ~ new syntax",
            &deep,
        ] {
            assert!(may_match(selector, &lookup), "{selector}");
        }
        for selector in [
            "global()",
            "has( x )",
            "app=='db'",
            "app != 'web-1' || app not in {'web-1'} || app in {}",
            "(has(app) || has(x)) && app starts with 'db'",
            "unknown == 'a' && app contains 'x'",
            "!(has(app) || unknown == 'a')",
        ] {
            assert!(!may_match(selector, &lookup), "{selector}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn a_selector_or_its_negation_may_match(
            selector in "(app|x|unknown|has|all|in|not|==|!=|&&|\\|\\||'a'|[ !(){},'é]){0,12}"
        ) {
            let negation = format!("!({selector})");
            prop_assert!(may_match(&selector, &lookup) || may_match(&negation, &lookup));
        }
    }
}
