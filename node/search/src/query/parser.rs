//! The structure of a query. `fields` parses what follows a field's name, and `text` reads the tokens.
//!
//! ```text
//! query   = or ["=>" "[" knn "]" [attributes]]
//! or      = and ("|" and)*             in dialect 1, "|" binds more tightly than "and", and bare words even more
//! and     = unary+
//! unary   = ("-" | "~") unary | primary [attributes]
//! primary = "(" or ")" | "*" | "@" field… | "ismissing(@" field ")" | phrase | word
//! ```
//! A function returns `None` for a part that has only stop words. The query then acts as if that part were not there.

use super::text::Text;
use super::{Context, Fields, Knn, Pattern, Query};
use crate::Error;
use crate::arguments::{Arguments, shown};
use crate::schema::{Field, Flag};
use crate::words::{folded, words};

const QUERY_BYTES_MAX: usize = 1 << 20;
/// The length of the values that all uses of parameters put into a query.
const PARAMETER_BYTES_MAX: usize = 4 << 20;
const DEPTH_MAX: usize = 128;

pub(super) type Parsed = Result<Option<Query>, Error>;

pub(super) struct Parser<'a> {
    pub(super) text: Text<'a>,
    pub(super) context: &'a Context<'a>,
    /// The fields in which words are searched at this point.
    pub(super) fields: Fields,
    depth: usize,
    parameter_bytes: usize,
}

pub(crate) fn parse(text: &[u8], context: &Context<'_>) -> Result<(Query, Option<Knn>), Error> {
    if text.len() > QUERY_BYTES_MAX {
        return Err(Error::Refused(format!("the query is longer than {QUERY_BYTES_MAX} bytes")));
    }
    let is_listed = |field: &Field| context.fields.is_none_or(|names| names.contains(&field.name.as_bytes()));
    let is_searched = |field: &Field| field.is_text() && !field.has(Flag::NoIndex) && is_listed(field);
    let fields = context.schema.fields.iter().enumerate().filter(|(_, field)| is_searched(field));
    let fields = fields.map(|(number, _)| number).collect();
    let mut parser = Parser { text: Text::new(text), context, fields, depth: 0, parameter_bytes: 0 };
    let filter = if parser.text.peek().is_some() { parser.expression()? } else { None };
    let knn = parser.text.take("=>").then(|| parser.knn()).transpose()?;
    match parser.text.peek() {
        None => Ok((filter.unwrap_or(Query::Or(Vec::new())), knn)),
        Some(_) => Err(parser.text.error()),
    }
}

impl<'a> Parser<'a> {
    fn expression(&mut self) -> Parsed {
        match self.context.dialect {
            1 => self.intersection(|parser| parser.union(Self::unary)),
            _ => self.union(|parser| parser.intersection(Self::unary)),
        }
    }

    pub(super) fn union(&mut self, part: fn(&mut Self) -> Parsed) -> Parsed {
        let mut parts = Vec::from_iter(part(self)?);
        while self.text.take("|") {
            parts.extend(part(self)?);
        }
        Ok(joined(parts, Query::Or))
    }

    fn intersection(&mut self, part: fn(&mut Self) -> Parsed) -> Parsed {
        let mut parts = Vec::from_iter(part(self)?);
        while !matches!(self.text.peek(), None | Some(b'|' | b')')) && !self.text.is_at("=>") {
            parts.extend(part(self)?);
        }
        Ok(joined(parts, Query::And))
    }

    pub(super) fn unary(&mut self) -> Parsed {
        if self.depth == DEPTH_MAX {
            return Err(Error::Refused(format!("the query is nested more than {DEPTH_MAX} levels deep")));
        }
        self.depth += 1;
        let query = if self.text.take("-") {
            self.unary()?.map(|part| Query::Not(part.into()))
        } else if self.text.take("~") {
            self.unary()?.map(|part| Query::Optional(part.into()))
        } else {
            let query = self.primary()?;
            self.with_attributes(query)?
        };
        self.depth -= 1;
        Ok(query)
    }

    fn primary(&mut self) -> Parsed {
        if self.text.take("(") {
            let query = self.expression()?;
            self.text.expect(")")?;
            return Ok(query);
        }
        if self.text.take("ismissing(") {
            return self.missing().map(Some);
        }
        match self.text.peek() {
            Some(b'@') => self.field_query(),
            Some(b'%') => Err(Error::unsupported("fuzzy matching")),
            Some(b'w') if self.text.is_at("w'") => Err(Error::unsupported("wildcard matching")),
            Some(b'*') if self.text.take_lone_star() => Ok(Some(Query::Everything)),
            _ if let Some(phrase) = self.text.quoted() => self.phrase(&phrase),
            _ => {
                let mut parts = Vec::from_iter(self.word()?);
                while self.context.dialect == 1 && self.text.is_at_word() {
                    parts.extend(self.word()?);
                }
                Ok(joined(parts, Query::And))
            }
        }
    }

    fn word(&mut self) -> Parsed {
        let is_open = self.text.take("*");
        let word = match self.parameter()? {
            Some(value) => folded(value),
            None => folded(&self.text.word()?),
        };
        let pattern = match Pattern::new(is_open, word, self.text.take_adjacent(b'*')) {
            Pattern::Exact(word) if word.is_empty() => return self.empty_word(),
            Pattern::Exact(word) if self.context.schema.is_stop_word(&word) => return Ok(None),
            Pattern::Exact(word) if !self.context.is_verbatim => Pattern::Stemmed(word),
            pattern => pattern,
        };
        Ok(Some(Query::Terms(self.fields.clone(), pattern)))
    }

    fn phrase(&mut self, text: &[u8]) -> Parsed {
        if text.is_empty() {
            return self.empty_word();
        }
        let words: Vec<_> = words(text).filter(|word| !self.context.schema.is_stop_word(word)).collect();
        Ok((!words.is_empty()).then(|| Query::Phrase(self.fields.clone(), words)))
    }

    fn empty_word(&self) -> Parsed {
        self.check_index_empty(&self.fields)?;
        Ok(Some(Query::Terms(self.fields.clone(), Pattern::Exact(Vec::new()))))
    }

    pub(super) fn check_index_empty(&self, fields: &[usize]) -> Result<(), Error> {
        let mut fields = fields.iter().filter_map(|number| self.context.schema.fields.get(*number));
        let refusal = "Use `INDEXEMPTY` in field creation in order to index and query for empty strings";
        fields.any(|field| field.has(Flag::IndexEmpty)).then_some(()).ok_or_else(|| Error::Refused(refusal.into()))
    }

    fn with_attributes(&mut self, mut query: Option<Query>) -> Parsed {
        let mut weight = None;
        for (name, value) in self.attributes()? {
            match (name.as_str(), &mut query) {
                ("WEIGHT", _) => weight = Some(Arguments(&[&value]).weight("$weight")?),
                ("YIELD_DISTANCE_AS", Some(Query::VectorRange(range))) => range.name = Some(value),
                // A range is always exact.
                ("EPSILON", Some(Query::VectorRange(_))) => {}
                _ => return Err(Error::unsupported(format_args!("the attribute ${name}"))),
            }
        }
        Ok(match weight {
            Some(weight) => query.map(|query| Query::Weighted(weight, query.into())),
            None => query,
        })
    }

    /// `=> { $name: value; … }`, if that follows. The names are returned in upper case.
    pub(super) fn attributes(&mut self) -> Result<Vec<(String, Vec<u8>)>, Error> {
        let before = self.text;
        let mut attributes = Vec::new();
        if !(self.text.take("=>") && self.text.take("{")) {
            self.text = before;
            return Ok(attributes);
        }
        while !self.text.take("}") {
            self.text.expect("$")?;
            let name = shown(&self.text.word()?).to_ascii_uppercase();
            self.text.expect(":")?;
            attributes.push((name, self.value()?));
            self.text.take(";");
        }
        Ok(attributes)
    }

    /// A parameter, or the text up to the next space or delimiter.
    pub(super) fn value(&mut self) -> Result<Vec<u8>, Error> {
        self.parameter()?.map_or_else(|| self.text.value(), |value| Ok(value.to_vec()))
    }

    /// The value of `$name`, if that follows.
    pub(super) fn parameter(&mut self) -> Result<Option<&'a [u8]>, Error> {
        if !self.text.take("$") {
            return Ok(None);
        }
        let name = self.text.word()?;
        let unknown = || Error::Refused(format!("No such parameter `{}`", shown(&name)));
        let value = *self.context.params.get(&name[..]).ok_or_else(unknown)?;
        self.parameter_bytes += value.len();
        if self.parameter_bytes > PARAMETER_BYTES_MAX {
            return Err(Error::Refused(format!("the query uses more than {PARAMETER_BYTES_MAX} bytes of parameters")));
        }
        Ok(Some(value))
    }
}

impl Pattern {
    /// The pattern for a text that may have a star before it, and after it.
    pub(super) fn new(is_open: bool, text: Vec<u8>, is_open_ended: bool) -> Self {
        match (is_open, is_open_ended) {
            (false, false) => Self::Exact(text),
            (false, true) => Self::Prefix(text),
            (true, false) => Self::Suffix(text),
            (true, true) => Self::Infix(text),
        }
    }
}

pub(super) fn joined(mut parts: Vec<Query>, join: fn(Vec<Query>) -> Query) -> Option<Query> {
    if parts.len() > 1 { Some(join(parts)) } else { parts.pop() }
}
