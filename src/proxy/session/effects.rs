//! Decides what the user-defined objects of a database can leave in a session, unseen in the client's SQL.
//!
//! Every object counts, whether or not a session is known to have used it: triggers, views, policies, defaults, casts and
//! operators run code that no statement names. `objects.sql` returns the definitions, and they are read here token by token.
//! Code that cannot be read, such as dynamic SQL or another language, may leave anything.

use super::lexer::{Lexer, Token};
use super::marks::Fixed;
use super::reader::hides_state;
use super::state::SessionState;
use std::collections::BTreeSet;

/// The maximum number of custom parameters that are read back from a session.
const MAX_NAMES: usize = 256;
/// Setting this parameter seeds `random()` for the rest of the session, even with LOCAL.
const SEED: &[u8] = b"seed";
/// The parameters that a SECURITY DEFINER function can set, but that only superusers can read.
const SUPERUSER_ONLY: [&[u8]; 3] = [
    b"dynamic_library_path",
    b"extension_control_path",
    b"session_preload_libraries",
];

/// What an object can leave in a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Residue {
    /// Nothing, or state that the server lists or returns when asked by name.
    Readable,
    /// State that cannot be read back.
    Hidden,
}

/// What the objects of a database can leave in a session. The default is a database without objects.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Effects {
    /// The descriptions of the objects that can leave state that cannot be read back.
    obstacles: Vec<String>,
    /// The custom parameters that objects set beyond a transaction, in lower case.
    names: BTreeSet<Box<[u8]>>,
}

impl Effects {
    /// Adds an object. `definition` is SQL or PL/pgSQL; `None` if its code cannot be read.
    pub fn add(&mut self, object: &str, definition: Option<&[u8]>) {
        let tokens = definition.and_then(tokens);
        let mut residue = tokens.map_or(Residue::Hidden, |tokens| self.read(&tokens));
        if self.names.len() > MAX_NAMES {
            self.names = std::mem::take(&mut self.names)
                .into_iter()
                .take(MAX_NAMES)
                .collect();
            residue = Residue::Hidden;
        }
        if residue == Residue::Hidden {
            self.obstacles.push(object.to_owned());
        }
    }

    /// The objects that prevent every move in their database.
    pub fn obstacles(&self) -> &[String] {
        &self.obstacles
    }

    /// Whether objects set custom parameters, which an examination has to ask for by name.
    pub fn sets_custom_parameters(&self) -> bool {
        !self.names.is_empty()
    }

    /// Adds the names of those parameters to a session. Returns whether one is new: the session must then be examined (again).
    pub fn add_names_to(&self, session: &mut SessionState) -> bool {
        let has_new = !self.names.is_subset(&session.custom);
        if has_new {
            session.custom.extend(self.names.iter().cloned());
            session.defaults = None;
        }
        has_new
    }

    /// Checks that the objects cannot have left anything in the session that is missing from its state.
    ///
    /// # Errors
    /// [`Fixed::Implicit`] if they can.
    pub fn allow(&self, session: &SessionState) -> Result<(), Fixed> {
        let is_complete = self.obstacles.is_empty() && self.names.is_subset(&session.custom);
        if is_complete { Ok(()) } else { Err(Fixed::Implicit) }
    }

    fn read(&mut self, tokens: &[Item]) -> Residue {
        let mut residue = Residue::Readable;
        let mut before = None;
        let mut rest = tokens;
        while let Some((item, after)) = rest.split_first() {
            residue = residue.max(self.item(before, item, after));
            before = Some(item);
            rest = after;
        }
        residue
    }

    /// Judges one token by its neighbours.
    fn item(&mut self, before: Option<&Item>, item: &Item, after: &[Item]) -> Residue {
        let follows = |words: &[&str]| before.is_some_and(|before| words.iter().any(|word| before.is(word)));
        let begins = before.is_none_or(|before| *before == Item::Sign(b';'))
            || follows(&["begin", "atomic", "then", "else", "loop"]);
        let (name, is_word) = match item {
            Item::Word(name) => (name.as_slice(), true),
            Item::Quoted(name) => (name.as_slice(), false),
            // Unicode escapes can spell any name.
            Item::Sign(b'&') if follows(&["u"]) => return Residue::Hidden,
            _ => return Residue::Readable,
        };
        match name {
            b"set_config" if after.first() == Some(&Item::Sign(b'(')) => self.set_config(after),
            _ if hides_state(name) => Residue::Hidden,
            _ if !is_word => Residue::Readable,
            b"execute" => Residue::Hidden,
            b"do" | b"load" if begins => Residue::Hidden,
            b"set" | b"reset" if begins => self.set(after),
            _ => Residue::Readable,
        }
    }

    /// Judges a call of set_config() by the tokens after its name.
    fn set_config(&mut self, after: &[Item]) -> Residue {
        match arguments(after).as_deref() {
            Some([[Item::Literal(name), ..], _, _]) if name.eq_ignore_ascii_case(SEED) => Residue::Hidden,
            Some([_, _, [local]]) if local.is("true") => Residue::Readable,
            Some([[Item::Literal(name)], _, _]) => self.parameter(name),
            // This is how PostgreSQL prints the definition of a view.
            Some(
                [
                    [Item::Literal(name), Item::Sign(b':'), Item::Sign(b':'), cast],
                    _,
                    _,
                ],
            ) if cast.is("text") => self.parameter(name),
            _ => Residue::Hidden,
        }
    }

    /// Judges a SET or RESET by the tokens after its first word.
    fn set(&mut self, mut after: &[Item]) -> Residue {
        if matches!(after, [_, Item::Word(name) | Item::Quoted(name), ..] if name.eq_ignore_ascii_case(SEED))
        {
            return Residue::Hidden;
        }
        if let [first, rest @ ..] = after
            && rest.first() != Some(&Item::Sign(b'.'))
        {
            if ["local", "transaction", "constraints"]
                .iter()
                .any(|word| first.is(word))
            {
                return Residue::Readable;
            }
            if first.is("session") {
                after = rest;
            }
        }
        let mut name = Vec::new();
        while let [Item::Word(part) | Item::Quoted(part), rest @ ..] = after {
            name.extend_from_slice(part);
            let [Item::Sign(b'.'), rest @ ..] = rest else {
                return self.parameter(&name);
            };
            name.push(b'.');
            after = rest;
        }
        Residue::Hidden
    }

    /// Records a parameter that is set beyond the transaction.
    fn parameter(&mut self, name: &[u8]) -> Residue {
        let name = name.to_ascii_lowercase();
        // A name that is not ASCII may be spelled differently in the client's encoding.
        if name == SEED || SUPERUSER_ONLY.contains(&&*name) || !name.is_ascii() {
            return Residue::Hidden;
        }
        if name.contains(&b'.') {
            self.names.insert(name.into());
        }
        Residue::Readable
    }
}

/// A token with its text.
#[derive(Debug, PartialEq, Eq)]
enum Item {
    Word(Vec<u8>),
    Quoted(Vec<u8>),
    /// A string literal whose complete value is known.
    Literal(Vec<u8>),
    Sign(u8),
    Other,
}

impl Item {
    fn is(&self, word: &str) -> bool {
        matches!(self, Self::Word(found) if found == word.as_bytes())
    }
}

/// The tokens of a text; `None` if it cannot be split reliably.
fn tokens(text: &[u8]) -> Option<Vec<Item>> {
    let mut lexer = Lexer::default();
    let mut at = 0;
    let mut items = Vec::new();
    while let Some(token) = lexer.next(text, &mut at).or_else(|| lexer.finish()) {
        let content = || lexer.content().to_vec();
        items.push(match token {
            Token::Word => Item::Word(content()),
            Token::Quoted => Item::Quoted(content()),
            Token::Literal if !lexer.is_cut() => Item::Literal(content()),
            Token::Sign(sign) => Item::Sign(sign),
            Token::Literal | Token::Number => Item::Other,
        });
    }
    (!lexer.is_unreadable()).then_some(items)
}

/// The arguments in the parentheses with which these tokens begin.
fn arguments(tokens: &[Item]) -> Option<Vec<&[Item]>> {
    let tokens = tokens.strip_prefix(&[Item::Sign(b'(')])?;
    let mut found = Vec::new();
    let mut from = 0;
    let mut depth = 0_usize;
    for (at, item) in tokens.iter().enumerate() {
        match item {
            Item::Sign(b'(' | b'[') => depth += 1,
            Item::Sign(b')' | b']') if depth > 0 => depth -= 1,
            Item::Sign(sign @ (b',' | b')')) if depth == 0 => {
                found.push(tokens.get(from..at)?);
                from = at + 1;
                if *sign == b')' {
                    return Some(found);
                }
            }
            _ => {}
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use matriarch_testing::recorded;
    use std::fmt::Write;
    use std::path::Path;

    #[test]
    fn definitions_are_classified_as_recorded() {
        let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("session/testdata/effects.txt");
        let script = std::fs::read_to_string(&file).unwrap();
        let mut found = String::new();
        for line in script.lines().filter(|line| !line.starts_with('|')) {
            writeln!(found, "{line}").unwrap();
            let mut effects = Effects::default();
            if !line.starts_with('#') {
                effects.add("it", Some(line.replace("\\n", "\n").as_bytes()));
            }
            if !effects.obstacles.is_empty() {
                found.push_str("| Hidden\n");
            }
            for name in &effects.names {
                writeln!(found, "| sets {}", name.escape_ascii()).unwrap();
            }
        }
        recorded(&file, &found);
    }
}
