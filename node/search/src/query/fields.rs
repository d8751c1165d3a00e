//! The parts of a query that name a field.
//!
//! ```text
//! field… = name ("|" name)* ":" unary                            TEXT
//!        | name ":" "{" tag ("|" tag)* "}"                       TAG
//!        | name ":" "[" bound [bound] "]" | name operator number NUMERIC
//!        | name ":" "[" "VECTOR_RANGE" radius vector "]"         VECTOR
//! knn    = "KNN" count "@" name vector (option value)*
//! ```

use std::ops::RangeInclusive;

use super::parser::{Parsed, Parser, joined};
use super::{Knn, Pattern, Query, VectorRange};
use crate::arguments::{Arguments, parse, shown};
use crate::request::RESULTS_MAX;
use crate::schema::{Field, FieldKind, Flag};
use crate::{Error, ordered};

/// A field of the schema, with its number.
type Numbered<'a> = (usize, &'a Field);

impl<'a> Parser<'a> {
    pub(super) fn field_query(&mut self) -> Parsed {
        self.text.expect("@")?;
        let field = self.field()?;
        if field.1.is_text() {
            return self.in_text_fields(field);
        }
        if matches!(field.1.kind, FieldKind::Numeric) && !self.text.is_at(":") {
            return self.comparison(field.0).map(Some);
        }
        self.text.expect(":")?;
        let is_negated = self.text.take("-");
        let query = match (&field.1.kind, self.text.peek()) {
            (FieldKind::Tag { .. }, Some(b'{')) => self.tags(field)?,
            (FieldKind::Numeric, Some(b'[')) => Query::Range(field.0, self.range()?),
            (FieldKind::Vector(_), Some(b'[')) => self.vector_range(field)?,
            _ => return Err(self.wrong_type(field.1)),
        };
        Ok(Some(if is_negated { Query::Not(query.into()) } else { query }))
    }

    /// What follows `ismissing(`.
    pub(super) fn missing(&mut self) -> Result<Query, Error> {
        self.text.expect("@")?;
        let (number, field) = self.field()?;
        self.text.expect(")")?;
        let refusal = || format!("'ismissing' requires field '{}' to be defined with 'INDEXMISSING'", field.name);
        field.has(Flag::IndexMissing).then_some(Query::Missing(number)).ok_or_else(|| Error::Refused(refusal()))
    }

    /// What follows `=>`.
    pub(super) fn knn(&mut self) -> Result<Knn, Error> {
        self.text.expect("[")?;
        self.text.expect_keyword("KNN")?;
        let count: usize = Arguments(&[&self.value()?]).number("KNN")?;
        self.text.expect("@")?;
        let (field, named) = self.field()?;
        let vector = self.vector(named)?;
        let name = format!("__{}_score", named.name).into_bytes();
        let mut knn = Knn { field, vector, count: count.min(RESULTS_MAX), ef_runtime: None, name };
        let mut options = Vec::new();
        while !self.text.take("]") {
            options.push((shown(&self.text.word()?).to_ascii_uppercase(), self.value()?));
        }
        for (option, value) in options.into_iter().chain(self.attributes()?) {
            match option.as_str() {
                "AS" | "YIELD_DISTANCE_AS" => knn.name = value,
                "EF_RUNTIME" => knn.ef_runtime = Some(Arguments(&[&value]).number("EF_RUNTIME")?),
                // These tune how Redis walks its graph.
                "EPSILON" | "HYBRID_POLICY" | "BATCH_SIZE" | "SHARD_K_RATIO" => {}
                _ => return Err(Error::unsupported(format_args!("the option {option} of KNN"))),
            }
        }
        Ok(knn)
    }

    fn field(&mut self) -> Result<Numbered<'a>, Error> {
        let offset = self.text.offset();
        let name = self.text.word()?;
        match self.context.schema.field(&name) {
            Some((_, field)) if field.has(Flag::NoIndex) => {
                Err(Error::Refused(format!("the field `{}` has NOINDEX, so it cannot be searched", field.name)))
            }
            Some(field) => Ok(field),
            None => Err(Error::Refused(format!("Unknown field at offset {offset} near {}", shown(&name)))),
        }
    }

    fn wrong_type(&self, Field { name, kind, .. }: &Field) -> Error {
        Error::Refused(format!("{}: `{name}` is a {} field", self.text.error(), kind.name()))
    }

    fn in_text_fields(&mut self, first: Numbered<'a>) -> Parsed {
        let mut fields = vec![first.0];
        while self.text.take("|") {
            let (number, field) = self.field()?;
            field.is_text().then_some(()).ok_or_else(|| self.wrong_type(field))?;
            fields.extend((!fields.contains(&number)).then_some(number));
        }
        self.text.expect(":")?;
        if matches!(self.text.peek(), Some(b'{' | b'[')) {
            return Err(self.wrong_type(first.1));
        }
        let outer = std::mem::replace(&mut self.fields, fields.into());
        let query = if self.context.dialect == 1 { self.union(Self::unary) } else { self.unary() };
        self.fields = outer;
        query
    }

    fn tags(&mut self, (number, field): Numbered<'a>) -> Result<Query, Error> {
        let fields: super::Fields = [number].into();
        let mut tags = Vec::new();
        self.text.expect("{")?;
        loop {
            if self.text.is_at_in_tag("w'") {
                return Err(Error::unsupported("wildcard matching"));
            }
            let is_open = self.text.take_in_tag(b'*');
            let tag = match self.text.is_at_in_tag("$") {
                true => self.value()?,
                false => self.text.tag()?,
            };
            if tag.is_empty() {
                self.check_index_empty(&fields)?;
            }
            let pattern = Pattern::new(is_open, field.tag(&tag), self.text.take_in_tag(b'*'));
            tags.push(Query::Terms(fields.clone(), pattern));
            if !self.text.take_in_tag(b'|') {
                self.text.expect("}")?;
                return joined(tags, Query::Or).ok_or_else(|| self.text.error());
            }
        }
    }

    fn range(&mut self) -> Result<RangeInclusive<u64>, Error> {
        self.text.expect("[")?;
        let (min, is_min_open) = self.bound()?;
        self.text.take_adjacent(b',');
        let (max, is_max_open) = if self.text.is_at("]") { (min, is_min_open) } else { self.bound()? };
        self.text.expect("]")?;
        Ok(min + u64::from(is_min_open)..=max - u64::from(is_max_open))
    }

    /// A number, and whether the range excludes it.
    fn bound(&mut self) -> Result<(u64, bool), Error> {
        let is_open = self.text.take("(");
        let sign = if self.text.take("-") { -1.0 } else { 1.0 };
        let text = self.value()?;
        let digits = text.strip_prefix(b"(").unwrap_or(&text);
        let number = parse(digits).filter(|number: &f64| !number.is_nan());
        let invalid = || Error::Refused(format!("Expecting numeric or parameter, but got `{}`", shown(&text)));
        Ok((ordered(sign * number.ok_or_else(invalid)?), is_open || digits.len() < text.len()))
    }

    fn comparison(&mut self, field: usize) -> Result<Query, Error> {
        let operator = ["==", "!=", ">=", "<=", ">", "<"].into_iter().find(|operator| self.text.take(operator));
        let operator = operator.ok_or_else(|| self.text.error())?;
        let (number, _) = self.bound()?;
        let above = |min| Query::Range(field, min..=u64::MAX);
        let below = |max| Query::Range(field, 0..=max);
        Ok(match operator {
            "==" => Query::Range(field, number..=number),
            "!=" => Query::Not(Query::Range(field, number..=number).into()),
            ">=" => above(number),
            "<=" => below(number),
            ">" => above(number + 1),
            _ => below(number - 1),
        })
    }

    fn vector_range(&mut self, (field, named): Numbered<'a>) -> Result<Query, Error> {
        self.text.expect("[")?;
        self.text.expect_keyword("VECTOR_RANGE")?;
        let radius = Arguments(&[&self.value()?]).weight("VECTOR_RANGE")?;
        let vector = self.vector(named)?;
        self.text.expect("]")?;
        Ok(Query::VectorRange(VectorRange { field, vector, radius, name: None }))
    }

    fn vector(&mut self, field: &Field) -> Result<Vec<f64>, Error> {
        let FieldKind::Vector(options) = &field.kind else { return Err(self.wrong_type(field)) };
        let blob = self.parameter()?.ok_or_else(|| self.text.error())?;
        let refusal = match options.blob_bytes() {
            expected if expected == blob.len() => "the query vector has a component that is not finite".to_owned(),
            expected => {
                format!("query vector blob size ({}) does not match index's expected size ({expected}).", blob.len())
            }
        };
        options.decode(blob).ok_or_else(|| Error::Refused(format!("Error parsing vector similarity query: {refusal}")))
    }
}
