//! Parses `java.util.regex` patterns into a syntax tree. OrientDB uses this syntax for property
//! constraints, and the patterns must have the same meaning here.
//!
//! The parser rejects features that a finite automaton cannot express (look-around, back references,
//! possessive quantifiers and atomic groups), and patterns whose meaning depends on the Java version.
//! Its errors are shown to users. It counts its work in steps, which pattern.rs explains.

use std::sync::LazyLock;

use regex_syntax::hir::{Class, ClassUnicode, ClassUnicodeRange, HirKind, Look};

/// The limit on recursion, here and in all code that walks the tree.
const MAX_DEPTH: usize = 100;
const LINE_ENDS: &str = r"[\n\r\x{85}\x{2028}\x{2029}]";
/// The cost of looking up a Unicode property. `Age` is the slowest, because it merges tables.
const PROPERTY_STEPS: usize = 30_000;
const AMBIGUOUS_NEGATION: &str = "nested classes and `&&` are not supported in a negated class";
const MIXED_OPERAND: &str = "expected either one nested class or plain characters after `&&`";

/// All pairs of (character, case variant), sorted by character.
///
/// This avoids `case_fold_simple`, which would look up each of up to a million characters in a range.
static OTHER_CASES: LazyLock<Vec<(char, char)>> = LazyLock::new(|| {
    let mut pairs = Vec::new();
    let cased = parse_class(r"[\p{Cased}\p{Changes_When_Casemapped}]").expect("a valid class");
    for ch in cased.iter().flat_map(|range| range.start()..=range.end()) {
        let mut cases = ClassUnicode::new([ClassUnicodeRange::new(ch, ch)]);
        cases.case_fold_simple();
        let others = cases.iter().flat_map(|range| range.start()..=range.end());
        pairs.extend(others.filter(|other| *other != ch).map(|other| (ch, other)));
    }
    pairs
});

pub enum Node {
    /// One character of a set. The number is the index in `Syntax::sets`.
    Set(usize),
    Look(Look),
    Concat(Vec<Node>),
    Alternation(Vec<Node>),
    Repeat(Box<Node>, u32, Option<u32>),
}

pub struct Syntax {
    pub root: Node,
    pub sets: Vec<ClassUnicode>,
    /// Whether the pattern contains `\b` or `\B`.
    pub has_word_boundary: bool,
}

/// A parsed part of the pattern, with the flags needed to check that nothing follows `$`.
struct Fragment {
    node: Node,
    /// Whether the part contains `$` or `\Z`. Java allows a final line break after these anchors,
    /// but here nothing may follow them.
    has_end_anchor: bool,
    /// Whether the part can match a character.
    consumes_input: bool,
}

#[derive(Clone, Copy, Default)]
struct Flags {
    ignore_case: bool,
    unicode_case: bool,
    dot_all: bool,
}

struct Parser {
    text: Vec<char>,
    at: usize,
    depth: usize,
    has_word_boundary: bool,
    flags: Flags,
    sets: Vec<ClassUnicode>,
    steps: usize,
}

type Parsed<T> = Result<T, String>;

/// Parses a pattern, and adds the cost of parsing to `steps`, even if the pattern is invalid.
pub fn parse(text: &str, steps: &mut usize) -> Parsed<Syntax> {
    let mut parser = Parser {
        text: text.chars().collect(),
        at: 0,
        depth: 0,
        has_word_boundary: false,
        flags: Flags::default(),
        sets: Vec::new(),
        steps: 0,
    };
    let fragment = parser.parse_alternation();
    *steps += parser.steps + 300 * parser.at;
    let fragment = fragment?;
    if parser.peek().is_some() {
        return Err("unmatched `)`".into());
    }
    Ok(Syntax {
        root: fragment.node,
        sets: parser.sets,
        has_word_boundary: parser.has_word_boundary,
    })
}

impl Parser {
    fn peek(&self) -> Option<char> {
        self.text.get(self.at).copied()
    }

    fn next(&mut self) -> Parsed<char> {
        let ch = self.peek().ok_or("unexpected end of pattern")?;
        self.at += 1;
        Ok(ch)
    }

    fn consume(&mut self, text: &str) -> bool {
        let matched = text
            .chars()
            .eq(self.text[self.at..].iter().copied().take(text.len()));
        if matched {
            self.at += text.len();
        }
        matched
    }

    fn read_until(&mut self, end: char) -> Parsed<String> {
        let mut text = String::new();
        loop {
            match self.next()? {
                ch if ch == end => return Ok(text),
                ch => text.push(ch),
            }
        }
    }

    /// Adds the cost of a union or intersection of two sets to `steps`, and returns `b`.
    fn count_merge<'set>(&mut self, a: &ClassUnicode, b: &'set ClassUnicode) -> &'set ClassUnicode {
        self.steps += 4 * (a.ranges().len() + b.ranges().len());
        b
    }

    fn intern_set(&mut self, set: ClassUnicode) -> Fragment {
        self.steps += self.sets.len() * (1 + set.ranges().len() / 8);
        let index = self.sets.iter().position(|known| *known == set);
        let index = index.unwrap_or_else(|| {
            self.sets.push(set);
            self.sets.len() - 1
        });
        Fragment {
            node: Node::Set(index),
            has_end_anchor: false,
            consumes_input: true,
        }
    }

    fn literal(&mut self, ch: char) -> Fragment {
        let set = self.case_folded_range(ch, ch);
        self.intern_set(set)
    }

    /// Returns the characters from `first` to `last`, plus their case variants if the `i` flag is set.
    /// As in Java, only ASCII letters are folded unless the `u` flag is also set.
    fn case_folded_range(&mut self, first: char, last: char) -> ClassUnicode {
        let mut set = ClassUnicode::new([ClassUnicodeRange::new(first, last)]);
        if self.flags.ignore_case && self.flags.unicode_case {
            let pairs = &OTHER_CASES[OTHER_CASES.partition_point(|(ch, _)| *ch < first)..];
            let pairs = &pairs[..pairs.partition_point(|(ch, _)| *ch <= last)];
            let outside: Vec<_> = pairs
                .iter()
                .filter(|(_, other)| !(first..=last).contains(other))
                .map(|(_, other)| ClassUnicodeRange::new(*other, *other))
                .collect();
            self.steps += pairs.len() / 2 + 10 * outside.len();
            set.union(&ClassUnicode::new(outside));
        } else if self.flags.ignore_case {
            for (from, to) in [('A', 'a'), ('a', 'A')] {
                let letters = ClassUnicodeRange::new(from, (from as u8 + 25) as char);
                let mut matched_letters = ClassUnicode::new([letters]);
                matched_letters.intersect(&set);
                let other = |ch: char| (ch as u8 - from as u8 + to as u8) as char;
                let moved = matched_letters
                    .iter()
                    .map(|range| ClassUnicodeRange::new(other(range.start()), other(range.end())));
                set.union(&ClassUnicode::new(moved.collect::<Vec<_>>()));
            }
        }
        set
    }

    fn parse_alternation(&mut self) -> Parsed<Fragment> {
        let mut branches = vec![self.parse_concat()?];
        while self.consume("|") {
            branches.push(self.parse_concat()?);
        }
        if branches.len() == 1 {
            return Ok(branches.remove(0));
        }
        Ok(Fragment {
            has_end_anchor: branches.iter().any(|fragment| fragment.has_end_anchor),
            consumes_input: branches.iter().any(|fragment| fragment.consumes_input),
            node: Node::Alternation(branches.into_iter().map(|fragment| fragment.node).collect()),
        })
    }

    /// Parses one branch: a sequence of items up to the next `|` or `)`, or the end of the pattern.
    fn parse_concat(&mut self) -> Parsed<Fragment> {
        let mut nodes = Vec::new();
        let mut has_end_anchor = false;
        let mut consumes_input = false;
        while let Some(ch) = self.peek() {
            if ch == '|' || ch == ')' {
                break;
            }
            for fragment in self.parse_items()? {
                if has_end_anchor && fragment.consumes_input {
                    return Err("only the end of the pattern may follow `$` or `\\Z`".into());
                }
                has_end_anchor |= fragment.has_end_anchor;
                consumes_input |= fragment.consumes_input;
                nodes.push(fragment.node);
            }
        }
        Ok(Fragment {
            node: Node::Concat(nodes),
            has_end_anchor,
            consumes_input,
        })
    }

    /// Parses the next item with its quantifier. `\Q...\E` yields one item per quoted character, and
    /// inline flags yield none.
    fn parse_items(&mut self) -> Parsed<Vec<Fragment>> {
        let mut items = Vec::new();
        if self.consume("\\Q") {
            while self.peek().is_some() && !self.consume("\\E") {
                let ch = self.next()?;
                items.push(self.literal(ch));
            }
        } else if let Some(item) = self.parse_item()? {
            items.push(item);
        }
        if let Some(last) = items.pop() {
            items.push(self.parse_quantifier(last)?);
        }
        Ok(items)
    }

    /// Parses one item without its quantifier. Returns None for inline flags such as `(?i)`.
    fn parse_item(&mut self) -> Parsed<Option<Fragment>> {
        Ok(Some(match self.next()? {
            '(' => return self.parse_group(),
            '[' => {
                let set = self.parse_bracket_class()?;
                self.intern_set(set)
            }
            '.' => {
                let line_ends = if self.flags.dot_all {
                    // The empty set, so that `.` matches every character.
                    "[^\\x00-\\x{10FFFF}]"
                } else {
                    LINE_ENDS
                };
                let mut set = parse_class(line_ends)?;
                set.negate();
                self.intern_set(set)
            }
            '^' => look(Look::Start),
            '$' => end(),
            '\\' => self.parse_escape()?,
            ch @ ('*' | '+' | '?' | '{') => return Err(format!("nothing to repeat before `{ch}`")),
            ch => self.literal(ch),
        }))
    }

    /// Parses an escape outside brackets, after the `\`: an assertion, a class or one character.
    fn parse_escape(&mut self) -> Parsed<Fragment> {
        let Some(ch) = self.peek() else {
            return Err("it ends with a single `\\`".into());
        };
        let assertion = match ch {
            'A' => look(Look::Start),
            'z' => look(Look::End),
            'Z' => end(),
            'b' | 'B' => {
                self.has_word_boundary = true;
                look(if ch == 'b' {
                    Look::WordAscii
                } else {
                    Look::WordAsciiNegate
                })
            }
            '1'..='9' | 'k' => return Err("back references are not supported".into()),
            _ => {
                if let Some(set) = self.parse_escaped_set()? {
                    return Ok(self.intern_set(set));
                }
                let ch = self.parse_escaped_character()?;
                return Ok(self.literal(ch));
            }
        };
        self.at += 1;
        Ok(assertion)
    }

    /// Parses a class escape such as `\d` or `\p{L}`, after the `\`. An upper-case letter negates the
    /// class. For any other escape, returns None and consumes nothing.
    fn parse_escaped_set(&mut self) -> Parsed<Option<ClassUnicode>> {
        let Some(ch) = self.peek() else {
            return Ok(None);
        };
        let class_text = match ch.to_ascii_lowercase() {
            'd' => "[0-9]",
            'w' => "[a-zA-Z_0-9]",
            's' => r"[ \t\n\x0B\f\r]",
            'h' => r"[ \t\xA0\x{1680}\x{180e}\x{2000}-\x{200a}\x{202f}\x{205f}\x{3000}]",
            'v' => r"[\n\x0B\f\r\x{85}\x{2028}\x{2029}]",
            'p' => {
                self.at += 1;
                let set = self.parse_property()?;
                return Ok(Some(negated(set, ch == 'P')));
            }
            _ => return Ok(None),
        };
        self.at += 1;
        let set = parse_class(class_text)?;
        Ok(Some(negated(set, ch.is_ascii_uppercase())))
    }

    /// Parses the name after `\p` and returns its characters. Supports POSIX classes (`Alpha`), general
    /// categories (`Lu`, `gc=Lu`), scripts (`sc=Greek`) and Unicode properties (`IsAlphabetic`).
    fn parse_property(&mut self) -> Parsed<ClassUnicode> {
        let name = match self.next()? {
            '{' => self.read_until('}')?,
            ch => ch.to_string(),
        };
        if self.flags.ignore_case && is_case_property(&name) {
            return Err(format!(
                "`{name}` is not supported in case-insensitive mode, where its meaning depends on \
                 the Java version"
            ));
        }
        if let Some(class_text) = find_posix_class(&name) {
            return parse_class(class_text);
        }

        // Translate the name to the syntax of the `regex` crate.
        let unicode = match (name.strip_prefix("Is"), name.split_once('=')) {
            (Some(rest), _) => rest.to_string(),
            (_, Some(("script" | "sc", value))) => format!("Script={value}"),
            (_, Some(("general_category" | "gc", value))) => format!("gc={value}"),
            _ if is_general_category(&name) => name.clone(),
            _ => return Err(format!("the character property `{name}` is not supported")),
        };
        self.steps += PROPERTY_STEPS;
        let is_valid_name = unicode
            .chars()
            .all(|ch| ch.is_ascii_alphanumeric() || "_= -".contains(ch));
        let set = if is_valid_name {
            parse_class(&format!("\\p{{{unicode}}}")).ok()
        } else {
            None
        };
        set.ok_or_else(|| format!("the character property `{name}` is not supported"))
    }

    /// Reads an escape for one character, after the `\`.
    fn parse_escaped_character(&mut self) -> Parsed<char> {
        Ok(match self.next()? {
            't' => '\t',
            'n' => '\n',
            'r' => '\r',
            'f' => '\x0C',
            'a' => '\x07',
            'e' => '\x1B',
            '0' => self.parse_octal()?,
            'x' if self.consume("{") => {
                let digits = self.read_until('}')?;
                parse_code_point(&digits, 16)?
            }
            'x' => self.parse_hexadecimal(2)?,
            'u' => self.parse_hexadecimal(4)?,
            'c' => char::from_u32(self.next()? as u32 ^ 64)
                .ok_or("`\\c` must be followed by a letter")?,
            ch if ch.is_ascii_alphabetic() => return Err(format!("`\\{ch}` is not supported")),
            ch => ch,
        })
    }

    fn parse_octal(&mut self) -> Parsed<char> {
        let mut digits = String::new();
        while let Some(ch @ '0'..='7') = self.peek() {
            if digits.len() == 3 || (digits.len() == 2 && digits.as_str() > "37") {
                break;
            }
            digits.push(ch);
            self.at += 1;
        }
        parse_code_point(&digits, 8)
    }

    /// Parses the `count` hexadecimal digits of a `\x` or `\u` escape. A high surrogate is combined
    /// with the `\u` escape that follows it.
    fn parse_hexadecimal(&mut self, count: usize) -> Parsed<char> {
        let digits = |parser: &mut Self| {
            (0..count)
                .map(|_| parser.next())
                .collect::<Parsed<String>>()
        };
        let first = digits(self)?;
        match u32::from_str_radix(&first, 16) {
            // A surrogate pair: a character above U+FFFF in two halves.
            Ok(high @ 0xD800..=0xDBFF) if self.consume("\\u") => {
                match u32::from_str_radix(&digits(self)?, 16) {
                    Ok(low @ 0xDC00..=0xDFFF) => {
                        char::from_u32(0x10000 + ((high - 0xD800) << 10) + (low - 0xDC00))
                            .ok_or_else(|| "invalid surrogate pair".into())
                    }
                    _ => Err(format!("`\\u{first}` is an unpaired surrogate")),
                }
            }
            _ => parse_code_point(&first, 16),
        }
    }

    fn enter_nesting(&mut self) -> Parsed<()> {
        self.depth += 1;
        if self.depth > MAX_DEPTH {
            return Err(format!(
                "its groups are nested more than {MAX_DEPTH} levels deep"
            ));
        }
        Ok(())
    }

    /// Parses a group after its `(`. Flags that are set inside the group expire at its end.
    ///
    /// Returns None for inline flags such as `(?i)`, which stay in effect in the enclosing group.
    fn parse_group(&mut self) -> Parsed<Option<Fragment>> {
        self.enter_nesting()?;
        let outer_flags = self.flags;
        if self.consume("?") {
            match self.next()? {
                ':' => {}
                '=' | '!' => return Err("look-ahead is not supported".into()),
                '>' => return Err("atomic groups are not supported".into()),
                '<' if matches!(self.peek(), Some('=' | '!')) => {
                    return Err("look-behind is not supported".into());
                }
                '<' => {
                    let name = self.read_until('>')?;
                    let is_valid = name.starts_with(|ch: char| ch.is_ascii_alphabetic())
                        && name.chars().all(|ch| ch.is_ascii_alphanumeric());
                    if !is_valid {
                        return Err(format!("`{name}` is not a valid group name"));
                    }
                }
                _ => {
                    self.at -= 1;
                    let is_flags_only = self.set_flags()?;
                    if is_flags_only {
                        self.depth -= 1;
                        return Ok(None);
                    }
                }
            }
        }

        let fragment = self.parse_alternation()?;
        if !self.consume(")") {
            return Err("a group is not closed".into());
        }
        self.flags = outer_flags;
        self.depth -= 1;
        Ok(Some(fragment))
    }

    /// Parses and applies flags. Returns true for the form `(?i)`, and false for `(?i:...)`.
    fn set_flags(&mut self) -> Parsed<bool> {
        let mut on = true;
        loop {
            match self.next()? {
                'i' => self.flags.ignore_case = on,
                'u' => self.flags.unicode_case = on,
                's' => self.flags.dot_all = on,
                '-' if on => on = false,
                ')' => return Ok(true),
                ':' => return Ok(false),
                ch => return Err(format!("the flag `{ch}` is not supported")),
            }
        }
    }

    /// Wraps `fragment` in the quantifier at the cursor (`*`, `+`, `?` or `{min,max}`), if there is one.
    fn parse_quantifier(&mut self, fragment: Fragment) -> Parsed<Fragment> {
        let (min, max) = match self.peek() {
            Some('*') => (0, None),
            Some('+') => (1, None),
            Some('?') => (0, Some(1)),
            Some('{') => {
                self.at += 1;
                let text = self.read_until('}')?;
                let number = |digits: &str| match digits.parse::<u32>() {
                    Ok(number) if !digits.starts_with('+') => Ok(number),
                    _ => Err(format!("`{{{text}}}` is not a valid number of repetitions")),
                };
                // The `}` is skipped below, like the other quantifiers.
                self.at -= 1;
                match text.split_once(',') {
                    None => (number(&text)?, Some(number(&text)?)),
                    Some((min, "")) => (number(min)?, None),
                    Some((min, max)) => (number(min)?, Some(number(max)?)),
                }
            }
            _ => return Ok(fragment),
        };
        self.at += 1;

        if max.is_some_and(|max| max < min) {
            return Err("the minimum of a repetition exceeds its maximum".into());
        }
        match self.peek() {
            Some('+') => return Err("possessive quantifiers are not supported".into()),
            // A lazy quantifier changes which match is found first, but not whether there is a
            // match.
            Some('?') => self.at += 1,
            _ => {}
        }
        if let Some(ch @ ('*' | '+' | '?' | '{')) = self.peek() {
            return Err(format!("nothing to repeat before `{ch}`"));
        }
        if fragment.has_end_anchor && fragment.consumes_input && max != Some(1) {
            return Err("a group with `$` or `\\Z` cannot be repeated".into());
        }
        Ok(Fragment {
            node: Node::Repeat(Box::new(fragment.node), min, max),
            ..fragment
        })
    }

    /// Parses a character class after its `[`, including negation, nested classes and `&&`
    /// (intersection). A `]` at the very start is a literal character.
    fn parse_bracket_class(&mut self) -> Parsed<ClassUnicode> {
        self.enter_nesting()?;
        let negate = self.consume("^");
        let mut set = ClassUnicode::empty();
        let mut empty = true;
        loop {
            match self.next().map_err(|_| "a character class is not closed")? {
                ']' if !empty => break,
                // Java 8 and Java 9 disagree on which parts of such classes are negated.
                '[' if negate => return Err(AMBIGUOUS_NEGATION.into()),
                '[' => {
                    let inner = self.parse_bracket_class()?;
                    set.union(self.count_merge(&set, &inner));
                }
                '&' if self.peek() == Some('&') => {
                    if negate {
                        return Err(AMBIGUOUS_NEGATION.into());
                    }
                    self.at += 1;
                    if empty {
                        return Err("missing operand before `&&`".into());
                    }
                    let operand = self.parse_operand()?;
                    set.intersect(self.count_merge(&set, &operand));
                }
                ch => {
                    let range = self.parse_range(ch)?;
                    set.union(self.count_merge(&set, &range));
                }
            }
            empty = false;
        }
        self.depth -= 1;
        Ok(negated(set, negate))
    }

    /// Parses the right operand of `&&`, up to the next `&&` or `]`. It is either one nested class, or
    /// a list of characters and ranges.
    fn parse_operand(&mut self) -> Parsed<ClassUnicode> {
        let is_at_end = |parser: &Self| match parser.peek() {
            Some('&') => parser.text.get(parser.at + 1) == Some(&'&'),
            ch => ch == Some(']'),
        };
        if self.consume("[") {
            let set = self.parse_bracket_class()?;
            if !is_at_end(self) {
                return Err(MIXED_OPERAND.into());
            }
            return Ok(set);
        }

        let mut set = ClassUnicode::empty();
        if self.peek() == Some('&') {
            return Err("a third `&` after `&&` is not supported".into());
        }
        while !is_at_end(self) {
            match self.next().map_err(|_| "a character class is not closed")? {
                '[' => return Err(MIXED_OPERAND.into()),
                ch => {
                    let range = self.parse_range(ch)?;
                    set.union(self.count_merge(&set, &range));
                }
            }
        }
        if set.ranges().is_empty() {
            return Err("missing operand after `&&`".into());
        }
        Ok(set)
    }

    /// Parses one member of a character class: a character, a range such as `a-z`, or a class escape
    /// such as `\d`. `ch` is its first character, which the caller has already consumed.
    fn parse_range(&mut self, ch: char) -> Parsed<ClassUnicode> {
        let first = if ch == '\\' {
            if let Some(set) = self.parse_escaped_set()? {
                return Ok(set);
            }
            self.parse_escaped_character()?
        } else {
            ch
        };
        let is_range = self.peek() == Some('-')
            && !matches!(self.text.get(self.at + 1), None | Some('[' | ']'));
        if !is_range {
            return Ok(self.case_folded_range(first, first));
        }
        self.at += 1;
        let last = match self.next()? {
            '\\' => self.parse_escaped_character()?,
            ch => ch,
        };
        if last < first {
            return Err(format!("the range `{first}-{last}` is out of order"));
        }
        Ok(self.case_folded_range(first, last))
    }
}

/// Whether a property selects letters by their case, like `Lu`, `IsLowercase` or `gc=Ll`.
fn is_case_property(name: &str) -> bool {
    let bare_name = name
        .strip_prefix("Is")
        .or(name.split('=').nth(1))
        .unwrap_or(name);
    matches!(
        bare_name.to_ascii_lowercase().as_str(),
        "lower" | "upper" | "lu" | "ll" | "lt" | "lowercase" | "uppercase" | "titlecase"
    )
}

/// Whether a name has the form of a Unicode general category, like `L` or `Nd`.
fn is_general_category(name: &str) -> bool {
    let mut letters = name.chars();
    letters.next().is_some_and(|ch| "LMNZCPS".contains(ch))
        && letters.next().is_none_or(|ch| ch.is_ascii_lowercase())
        && letters.next().is_none()
}

/// Returns one of Java's POSIX classes in the syntax of the `regex` crate.
fn find_posix_class(name: &str) -> Option<&'static str> {
    Some(match name {
        "Lower" => "[a-z]",
        "Upper" => "[A-Z]",
        "ASCII" => r"[\x00-\x7F]",
        "Alpha" => "[a-zA-Z]",
        "Digit" => "[0-9]",
        "Alnum" => "[a-zA-Z0-9]",
        "Punct" => "[!-/:-@\\[-`{-~]",
        "Graph" => "[!-~]",
        "Print" => "[ -~]",
        "Blank" => r"[ \t]",
        "Cntrl" => r"[\x00-\x1F\x7F]",
        "XDigit" => "[0-9a-fA-F]",
        "Space" => r"[ \t\n\x0B\f\r]",
        _ => return None,
    })
}

fn look(look: Look) -> Fragment {
    Fragment {
        node: Node::Look(look),
        has_end_anchor: false,
        consumes_input: false,
    }
}

fn end() -> Fragment {
    Fragment {
        has_end_anchor: true,
        ..look(Look::End)
    }
}

fn negated(mut set: ClassUnicode, negate: bool) -> ClassUnicode {
    if negate {
        set.negate();
    }
    set
}

fn parse_code_point(digits: &str, radix: u32) -> Parsed<char> {
    let is_valid = !digits.is_empty() && digits.chars().all(|ch| ch.is_digit(radix));
    let code = u32::from_str_radix(digits, radix).ok().filter(|_| is_valid);
    code.and_then(char::from_u32)
        .ok_or_else(|| format!("`{digits}` is not a valid character code"))
}

/// Returns the set for a class in the syntax of the `regex` crate.
pub fn parse_class(text: &str) -> Parsed<ClassUnicode> {
    let hir = regex_syntax::parse(text).map_err(|error| error.to_string())?;
    match hir.into_kind() {
        HirKind::Class(Class::Unicode(set)) => Ok(set),
        HirKind::Literal(literal) => {
            let text = String::from_utf8_lossy(&literal.0).into_owned();
            Ok(ClassUnicode::new(
                text.chars().map(|ch| ClassUnicodeRange::new(ch, ch)),
            ))
        }
        _ => Ok(ClassUnicode::empty()),
    }
}
