//! Parses regular expressions of `java.util.regex` into a tree. OrientDB uses them for the patterns
//! of properties, and the patterns must have the same meaning here.
//!
//! Refused are features that a finite automaton cannot express (look-around, back references,
//! possessive quantifiers and atomic groups), and patterns that versions of Java read differently.
//! The errors are shown to users.

use regex_syntax::hir::{Class, ClassUnicode, ClassUnicodeRange, HirKind, Look};

/// The limit on recursion, here and in all code that walks the tree.
const MOST_LEVELS: usize = 100;
const LINE_ENDS: &str = r"[\n\r\x{85}\x{2028}\x{2029}]";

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
    pub words: bool,
}

/// A part of the pattern, with the information that `$` needs.
struct Part {
    node: Node,
    /// Whether the part contains `$` or `\Z`. In Java, a last line break may follow them. Here,
    /// nothing may follow.
    ends: bool,
    /// Whether the part can match a character.
    takes: bool,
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
    level: usize,
    words: bool,
    flags: Flags,
    sets: Vec<ClassUnicode>,
}

type Parsed<T> = Result<T, String>;

pub fn parse(text: &str) -> Parsed<Syntax> {
    let mut parser = Parser {
        text: text.chars().collect(),
        at: 0,
        level: 0,
        words: false,
        flags: Flags::default(),
        sets: Vec::new(),
    };
    let part = parser.alternation()?;
    if parser.peek().is_some() {
        return Err("a `)` closes no group".into());
    }
    Ok(Syntax {
        root: part.node,
        sets: parser.sets,
        words: parser.words,
    })
}

impl Parser {
    fn peek(&self) -> Option<char> {
        self.text.get(self.at).copied()
    }

    fn next(&mut self) -> Parsed<char> {
        let found = self.peek().ok_or("it ends too early")?;
        self.at += 1;
        Ok(found)
    }

    fn take(&mut self, text: &str) -> bool {
        let found = text
            .chars()
            .eq(self.text[self.at..].iter().copied().take(text.len()));
        if found {
            self.at += text.len();
        }
        found
    }

    fn until(&mut self, end: char) -> Parsed<String> {
        let mut found = String::new();
        loop {
            match self.next()? {
                one if one == end => return Ok(found),
                one => found.push(one),
            }
        }
    }

    fn set(&mut self, set: ClassUnicode) -> Part {
        let place = self.sets.iter().position(|known| *known == set);
        let place = place.unwrap_or_else(|| {
            self.sets.push(set);
            self.sets.len() - 1
        });
        Part {
            node: Node::Set(place),
            ends: false,
            takes: true,
        }
    }

    fn character(&mut self, one: char) -> Part {
        let set = self.folded(one, one);
        self.set(set)
    }

    /// Returns a range of characters, with both cases if the flags require it.
    fn folded(&self, first: char, last: char) -> ClassUnicode {
        let mut set = ClassUnicode::new([ClassUnicodeRange::new(first, last)]);
        if self.flags.ignore_case && self.flags.unicode_case {
            set.case_fold_simple();
        } else if self.flags.ignore_case {
            for (from, to) in [('A', 'a'), ('a', 'A')] {
                let letters = ClassUnicodeRange::new(from, (from as u8 + 25) as char);
                let mut found = ClassUnicode::new([letters]);
                found.intersect(&set);
                let other = |one: char| (one as u8 - from as u8 + to as u8) as char;
                let moved = found
                    .iter()
                    .map(|range| ClassUnicodeRange::new(other(range.start()), other(range.end())));
                set.union(&ClassUnicode::new(moved.collect::<Vec<_>>()));
            }
        }
        set
    }

    fn alternation(&mut self) -> Parsed<Part> {
        let mut branches = vec![self.concat()?];
        while self.take("|") {
            branches.push(self.concat()?);
        }
        if branches.len() == 1 {
            return Ok(branches.remove(0));
        }
        Ok(Part {
            ends: branches.iter().any(|part| part.ends),
            takes: branches.iter().any(|part| part.takes),
            node: Node::Alternation(branches.into_iter().map(|part| part.node).collect()),
        })
    }

    fn concat(&mut self) -> Parsed<Part> {
        let (mut nodes, mut ends, mut takes) = (Vec::new(), false, false);
        while let Some(one) = self.peek() {
            if one == '|' || one == ')' {
                break;
            }
            for part in self.items()? {
                if ends && part.takes {
                    return Err("only the end of the pattern may follow `$` or `\\Z`".into());
                }
                ends |= part.ends;
                takes |= part.takes;
                nodes.push(part.node);
            }
        }
        Ok(Part {
            node: Node::Concat(nodes),
            ends,
            takes,
        })
    }

    /// Returns the next item with its quantifier. A quotation returns several items, and inline
    /// flags return none.
    fn items(&mut self) -> Parsed<Vec<Part>> {
        let mut items = Vec::new();
        if self.take("\\Q") {
            while self.peek().is_some() && !self.take("\\E") {
                let one = self.next()?;
                items.push(self.character(one));
            }
        } else if let Some(item) = self.item()? {
            items.push(item);
        }
        if let Some(last) = items.pop() {
            items.push(self.repeated(last)?);
        }
        Ok(items)
    }

    fn item(&mut self) -> Parsed<Option<Part>> {
        Ok(Some(match self.next()? {
            '(' => return self.group(),
            '[' => {
                let set = self.class()?;
                self.set(set)
            }
            '.' => {
                let line_ends = if self.flags.dot_all {
                    "[^\\x00-\\x{10FFFF}]"
                } else {
                    LINE_ENDS
                };
                let mut set = class_of(line_ends)?;
                set.negate();
                self.set(set)
            }
            '^' => look(Look::Start),
            '$' => end(),
            '\\' => self.escape()?,
            one @ ('*' | '+' | '?' | '{') => {
                return Err(format!("there is nothing that `{one}` could repeat"))
            }
            one => self.character(one),
        }))
    }

    fn escape(&mut self) -> Parsed<Part> {
        let Some(one) = self.peek() else {
            return Err("it ends with a single `\\`".into());
        };
        let found = match one {
            'A' => look(Look::Start),
            'z' => look(Look::End),
            'Z' => end(),
            'b' | 'B' => {
                self.words = true;
                look(if one == 'b' {
                    Look::WordAscii
                } else {
                    Look::WordAsciiNegate
                })
            }
            '1'..='9' | 'k' => return Err("back references are not supported".into()),
            _ => {
                if let Some(set) = self.escaped_set()? {
                    return Ok(self.set(set));
                }
                let one = self.escaped_character()?;
                return Ok(self.character(one));
            }
        };
        self.at += 1;
        Ok(found)
    }

    /// Reads an escape for a set of characters, after the `\`.
    fn escaped_set(&mut self) -> Parsed<Option<ClassUnicode>> {
        let Some(one) = self.peek() else {
            return Ok(None);
        };
        let found = match one.to_ascii_lowercase() {
            'd' => "[0-9]",
            'w' => "[a-zA-Z_0-9]",
            's' => r"[ \t\n\x0B\f\r]",
            'h' => r"[ \t\xA0\x{1680}\x{180e}\x{2000}-\x{200a}\x{202f}\x{205f}\x{3000}]",
            'v' => r"[\n\x0B\f\r\x{85}\x{2028}\x{2029}]",
            'p' => {
                self.at += 1;
                let set = self.property()?;
                return Ok(Some(negated(set, one == 'P')));
            }
            _ => return Ok(None),
        };
        self.at += 1;
        Ok(Some(negated(class_of(found)?, one.is_ascii_uppercase())))
    }

    fn property(&mut self) -> Parsed<ClassUnicode> {
        let name = match self.next()? {
            '{' => self.until('}')?,
            one => one.to_string(),
        };
        let cased = [
            "lower",
            "upper",
            "lu",
            "ll",
            "lt",
            "lowercase",
            "uppercase",
            "titlecase",
        ];
        let bare = name
            .strip_prefix("Is")
            .or(name.split('=').nth(1))
            .unwrap_or(&name);
        if self.flags.ignore_case && cased.contains(&bare.to_ascii_lowercase().as_str()) {
            return Err(format!(
                "versions of Java differ in what `{name}` means without case"
            ));
        }
        let posix = match name.as_str() {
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
            _ => "",
        };
        if !posix.is_empty() {
            return class_of(posix);
        }
        let category = |name: &str| {
            let mut letters = name.chars();
            letters.next().is_some_and(|one| "LMNZCPS".contains(one))
                && letters.next().is_none_or(|one| one.is_ascii_lowercase())
                && letters.next().is_none()
        };
        let unicode = match (name.strip_prefix("Is"), name.split_once('=')) {
            (Some(rest), _) => rest.to_string(),
            (_, Some(("script" | "sc", value))) => format!("Script={value}"),
            (_, Some(("general_category" | "gc", value))) => format!("gc={value}"),
            _ if category(&name) => name.clone(),
            _ => return Err(format!("the character property `{name}` is not supported")),
        };
        let plain = unicode
            .chars()
            .all(|one| one.is_ascii_alphanumeric() || "_= -".contains(one));
        let found = if plain {
            class_of(&format!("\\p{{{unicode}}}")).ok()
        } else {
            None
        };
        found.ok_or_else(|| format!("the character property `{name}` is not supported"))
    }

    /// Reads an escape for one character, after the `\`.
    fn escaped_character(&mut self) -> Parsed<char> {
        Ok(match self.next()? {
            't' => '\t',
            'n' => '\n',
            'r' => '\r',
            'f' => '\x0C',
            'a' => '\x07',
            'e' => '\x1B',
            '0' => self.octal()?,
            'x' if self.take("{") => {
                let digits = self.until('}')?;
                code_point(&digits, 16)?
            }
            'x' => self.hexadecimal(2)?,
            'u' => self.hexadecimal(4)?,
            'c' => char::from_u32(self.next()? as u32 ^ 64).ok_or("`\\c` needs a letter")?,
            one if one.is_ascii_alphabetic() => return Err(format!("`\\{one}` is not supported")),
            one => one,
        })
    }

    fn octal(&mut self) -> Parsed<char> {
        let mut digits = String::new();
        while let Some(one @ '0'..='7') = self.peek() {
            if digits.len() == 3 || (digits.len() == 2 && digits.as_str() > "37") {
                break;
            }
            digits.push(one);
            self.at += 1;
        }
        code_point(&digits, 8)
    }

    fn hexadecimal(&mut self, count: usize) -> Parsed<char> {
        let digits = |parser: &mut Self| {
            (0..count)
                .map(|_| parser.next())
                .collect::<Parsed<String>>()
        };
        let first = digits(self)?;
        match u32::from_str_radix(&first, 16) {
            // A surrogate pair: a character above U+FFFF in two halves.
            Ok(high @ 0xD800..=0xDBFF) if self.take("\\u") => {
                match u32::from_str_radix(&digits(self)?, 16) {
                    Ok(low @ 0xDC00..=0xDFFF) => {
                        char::from_u32(0x10000 + ((high - 0xD800) << 10) + (low - 0xDC00))
                            .ok_or_else(|| "half a character".into())
                    }
                    _ => Err(format!("`\\u{first}` is half a character")),
                }
            }
            _ => code_point(&first, 16),
        }
    }

    fn enter(&mut self) -> Parsed<()> {
        self.level += 1;
        if self.level > MOST_LEVELS {
            return Err(format!(
                "its groups are nested more than {MOST_LEVELS} deep"
            ));
        }
        Ok(())
    }

    /// Reads a group after its `(`. Returns None for flags without a group of their own.
    fn group(&mut self) -> Parsed<Option<Part>> {
        self.enter()?;
        let outside = self.flags;
        if self.take("?") {
            match self.next()? {
                ':' => {}
                '=' | '!' => return Err("look-ahead is not supported".into()),
                '>' => return Err("atomic groups are not supported".into()),
                '<' if matches!(self.peek(), Some('=' | '!')) => {
                    return Err("look-behind is not supported".into())
                }
                '<' => {
                    let name = self.until('>')?;
                    let proper = name.starts_with(|one: char| one.is_ascii_alphabetic())
                        && name.chars().all(|one| one.is_ascii_alphanumeric());
                    if !proper {
                        return Err(format!("`{name}` is not a name for a group"));
                    }
                }
                _ => {
                    self.at -= 1;
                    if self.set_flags()? {
                        self.level -= 1;
                        return Ok(None);
                    }
                }
            }
        }
        let part = self.alternation()?;
        if !self.take(")") {
            return Err("a group is not closed".into());
        }
        self.flags = outside;
        self.level -= 1;
        Ok(Some(part))
    }

    /// Reads flags. Returns true if they have no group of their own, and so apply until the
    /// surrounding group ends.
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
                one => return Err(format!("the flag `{one}` is not supported")),
            }
        }
    }

    fn repeated(&mut self, part: Part) -> Parsed<Part> {
        let (least, most) = match self.peek() {
            Some('*') => (0, None),
            Some('+') => (1, None),
            Some('?') => (0, Some(1)),
            Some('{') => {
                self.at += 1;
                let text = self.until('}')?;
                let number = |text: &str| match text.parse::<u32>() {
                    Ok(number) if !text.starts_with('+') => Ok(number),
                    _ => Err(format!("`{{{text}}}` is not a number of repetitions")),
                };
                // The `}` is skipped below, like the other quantifiers.
                self.at -= 1;
                match text.split_once(',') {
                    None => (number(&text)?, Some(number(&text)?)),
                    Some((least, "")) => (number(least)?, None),
                    Some((least, most)) => (number(least)?, Some(number(most)?)),
                }
            }
            _ => return Ok(part),
        };
        self.at += 1;
        if most.is_some_and(|most| most < least) {
            return Err("a repetition has its greater number first".into());
        }
        match self.peek() {
            Some('+') => return Err("possessive quantifiers are not supported".into()),
            // A lazy quantifier changes which match is found first, but not whether there is a
            // match.
            Some('?') => self.at += 1,
            _ => {}
        }
        if let Some(one @ ('*' | '+' | '?' | '{')) = self.peek() {
            return Err(format!("there is nothing that `{one}` could repeat"));
        }
        if part.ends && part.takes && most != Some(1) {
            return Err("a group with `$` or `\\Z` cannot be repeated".into());
        }
        Ok(Part {
            node: Node::Repeat(Box::new(part.node), least, most),
            ..part
        })
    }

    /// Reads a class in brackets, after its `[`.
    fn class(&mut self) -> Parsed<ClassUnicode> {
        self.enter()?;
        let negate = self.take("^");
        let mut found = ClassUnicode::empty();
        let mut empty = true;
        // Java up to 8 and later versions negate different parts of such classes.
        let plain = |negate: bool| match negate {
            true => {
                Err("a class within a negated class, or `&&` there, is not supported".to_string())
            }
            false => Ok(()),
        };
        loop {
            match self.next().map_err(|_| "a class is not closed")? {
                ']' if !empty => break,
                '[' => {
                    plain(negate)?;
                    found.union(&self.class()?);
                }
                '&' if self.peek() == Some('&') => {
                    plain(negate)?;
                    self.at += 1;
                    if empty {
                        return Err("`&&` has nothing before it".into());
                    }
                    found.intersect(&self.operand()?);
                }
                one => {
                    let range = self.range(one)?;
                    found.union(&range);
                }
            }
            empty = false;
        }
        self.level -= 1;
        Ok(negated(found, negate))
    }

    /// Reads the operand after `&&`: one class in brackets, or characters and ranges.
    fn operand(&mut self) -> Parsed<ClassUnicode> {
        let ends = |parser: &Self| match parser.peek() {
            Some('&') => parser.text.get(parser.at + 1) == Some(&'&'),
            one => one == Some(']'),
        };
        if self.take("[") {
            let found = self.class()?;
            return match ends(self) {
                true => Ok(found),
                false => Err("after `&&` there is either one class or characters".into()),
            };
        }
        let mut found = ClassUnicode::empty();
        if self.peek() == Some('&') {
            return Err("a third `&` after `&&` is not supported".into());
        }
        while !ends(self) {
            match self.next().map_err(|_| "a class is not closed")? {
                '[' => return Err("after `&&` there is either one class or characters".into()),
                one => {
                    let range = self.range(one)?;
                    found.union(&range);
                }
            }
        }
        if found.ranges().is_empty() {
            return Err("`&&` has nothing after it".into());
        }
        Ok(found)
    }

    /// Reads a character of a class, or a range that starts with it.
    fn range(&mut self, one: char) -> Parsed<ClassUnicode> {
        let first = if one == '\\' {
            if let Some(set) = self.escaped_set()? {
                return Ok(set);
            }
            self.escaped_character()?
        } else {
            one
        };
        let ranged = self.peek() == Some('-')
            && !matches!(self.text.get(self.at + 1), None | Some('[' | ']'));
        if !ranged {
            return Ok(self.folded(first, first));
        }
        self.at += 1;
        let last = match self.next()? {
            '\\' => self.escaped_character()?,
            one => one,
        };
        if last < first {
            return Err(format!("the range `{first}-{last}` is the wrong way round"));
        }
        Ok(self.folded(first, last))
    }
}

fn look(look: Look) -> Part {
    Part {
        node: Node::Look(look),
        ends: false,
        takes: false,
    }
}

fn end() -> Part {
    Part {
        ends: true,
        ..look(Look::End)
    }
}

fn negated(mut set: ClassUnicode, negate: bool) -> ClassUnicode {
    if negate {
        set.negate();
    }
    set
}

fn code_point(digits: &str, radix: u32) -> Parsed<char> {
    let proper = !digits.is_empty() && digits.chars().all(|one| one.is_digit(radix));
    let found = u32::from_str_radix(digits, radix).ok().filter(|_| proper);
    found
        .and_then(char::from_u32)
        .ok_or_else(|| format!("`{digits}` is not the number of a character"))
}

/// Returns the set for a class in the syntax of the `regex` crate.
pub fn class_of(text: &str) -> Parsed<ClassUnicode> {
    let found = regex_syntax::parse(text).map_err(|error| error.to_string())?;
    match found.into_kind() {
        HirKind::Class(Class::Unicode(set)) => Ok(set),
        HirKind::Literal(literal) => {
            let text = String::from_utf8_lossy(&literal.0).into_owned();
            Ok(ClassUnicode::new(
                text.chars().map(|one| ClassUnicodeRange::new(one, one)),
            ))
        }
        _ => Ok(ClassUnicode::empty()),
    }
}
