//! Decides whether a value passes a filter, such as `[?(@.price < 10)]`.

use std::borrow::Cow;
use std::cmp::Ordering;

use jsonpath_rust::parser::model::{
    Comparable, Comparison, Filter, FilterAtom, FnArg, Literal, SingularQuery, SingularQuerySegment, Test, TestFunction,
};
use regex::bytes::RegexBuilder;

use super::select::{Selection, VISIT_COST};
use crate::{Error, Kind, Node, quoted};

/// The memory of one compiled regular expression.
const REGEX_BYTES_MAX: usize = 1 << 20;
/// How many regular expressions one path may use.
const REGEXES_MAX: usize = 16;

/// The text of a value, or `None` if a query has selected nothing.
type Operand<'a> = Option<Cow<'a, [u8]>>;

impl<'a> Selection<'a, '_> {
    pub(super) fn holds(&mut self, filter: &Filter, node: Node<'a>) -> Result<bool, Error> {
        let (parts, decisive) = match filter {
            Filter::Or(parts) => (parts, true),
            Filter::And(parts) => (parts, false),
            Filter::Atom(FilterAtom::Filter { expr, not }) => return Ok(self.holds(expr, node)? != *not),
            Filter::Atom(FilterAtom::Test { expr, not }) => return Ok(self.test(expr, node)? != *not),
            Filter::Atom(FilterAtom::Comparison(comparison)) => return self.compare(comparison, node),
        };
        for part in parts {
            if self.holds(part, node)? == decisive {
                return Ok(decisive);
            }
        }
        Ok(!decisive)
    }

    fn test(&mut self, test: &Test, node: Node<'a>) -> Result<bool, Error> {
        let Test::Function(function) = test else { return Ok(!self.query(test, node)?.is_empty()) };
        let (value, pattern, [before, after]) = match &**function {
            TestFunction::Search(value, pattern) => (value, pattern, ["", ""]),
            TestFunction::Match(value, pattern) => (value, pattern, ["^(?:", ")$"]),
            other => return Err(unsupported(other)),
        };
        let value = self.argument(value, node)?;
        let pattern = self.argument(pattern, node)?;
        let [Some(value), Some(pattern)] = [&value, &pattern].map(|it| Node::root(it.as_deref()?).as_string()) else {
            return Ok(false);
        };
        let pattern = [before, &String::from_utf8_lossy(&pattern), after].concat();
        if self.regexes.len() == REGEXES_MAX && !self.regexes.contains_key(&pattern) {
            return Err(Error::Path(format!("it uses more than {REGEXES_MAX} regular expressions")));
        }
        // The worst case of a search is proportional to both lengths.
        self.budget.spend(value.len().saturating_mul(1 + pattern.len() / VISIT_COST))?;
        let compile = |pattern: &String| RegexBuilder::new(pattern).size_limit(REGEX_BYTES_MAX).build().ok();
        let regex = self.regexes.entry(pattern).or_insert_with_key(compile);
        Ok(regex.as_ref().is_some_and(|regex| regex.is_match(&value)))
    }

    fn compare(&mut self, comparison: &Comparison, node: Node<'a>) -> Result<bool, Error> {
        let (left, right) = comparison.vals();
        let left = self.comparable(left, node)?;
        let right = self.comparable(right, node)?;
        let order = match (&left, &right) {
            (Some(left), Some(right)) => order_of(Node::root(left), Node::root(right)),
            _ => (left == right).then_some(Ordering::Equal),
        };
        Ok(match comparison {
            Comparison::Eq(..) => order.is_some_and(Ordering::is_eq),
            Comparison::Ne(..) => order.is_none_or(Ordering::is_ne),
            Comparison::Gt(..) => order.is_some_and(Ordering::is_gt),
            Comparison::Gte(..) => order.is_some_and(Ordering::is_ge),
            Comparison::Lt(..) => order.is_some_and(Ordering::is_lt),
            Comparison::Lte(..) => order.is_some_and(Ordering::is_le),
        })
    }

    fn comparable(&mut self, comparable: &Comparable, node: Node<'a>) -> Result<Operand<'a>, Error> {
        let (from, segments) = match comparable {
            Comparable::Literal(literal) => return self.literal(literal),
            Comparable::Function(function) => return self.call(function, node),
            Comparable::SingularQuery(SingularQuery::Current(segments)) => (node, segments),
            Comparable::SingularQuery(SingularQuery::Root(segments)) => (self.root, segments),
        };
        let mut found = from;
        for segment in segments {
            let (next, cost_min) = match segment {
                SingularQuerySegment::Index(index) => (found.element(*index), found.text.len()),
                SingularQuerySegment::Name(name) => (found.member(&quoted(name)), name.len()),
            };
            // The search for a member ends where that member does.
            let read = next.map_or(found.text.len(), |next| next.range().end - found.start);
            self.budget.spend(VISIT_COST + read.max(cost_min))?;
            let Some(next) = next else { return Ok(None) };
            found = next;
        }
        self.budget.spend(VISIT_COST + found.text.len())?;
        Ok(Some(found.text.into()))
    }

    fn literal(&mut self, literal: &Literal) -> Result<Operand<'a>, Error> {
        let text = match literal {
            Literal::String(text) => quoted(text),
            Literal::Int(number) => number.to_string().into_bytes(),
            Literal::Float(number) => format!("{number:e}").into_bytes(),
            Literal::Bool(value) => value.to_string().into_bytes(),
            Literal::Null => b"null".to_vec(),
        };
        self.budget.spend(VISIT_COST + text.len())?;
        Ok(Some(text.into()))
    }

    /// Calls a function that returns a value.
    fn call(&mut self, function: &TestFunction, node: Node<'a>) -> Result<Operand<'a>, Error> {
        let count = match function {
            TestFunction::Value(argument) => return self.argument(argument, node),
            TestFunction::Count(FnArg::Test(query)) => Some(self.query(query, node)?.len()),
            TestFunction::Length(argument) => self.argument(argument, node)?.and_then(|it| length_of(Node::root(&it))),
            other => return Err(unsupported(other)),
        };
        Ok(count.map(|count| count.to_string().into_bytes().into()))
    }

    fn argument(&mut self, argument: &FnArg, node: Node<'a>) -> Result<Operand<'a>, Error> {
        match argument {
            FnArg::Literal(literal) => self.literal(literal),
            FnArg::Test(test) if let Test::Function(function) = &**test => self.call(function, node),
            FnArg::Test(query) => Ok(self.query(query, node)?.as_array().map(|[only]| only.text.into())),
            FnArg::Filter(_) => Err(Error::Path("a function takes no condition".into())),
        }
    }

    fn query(&mut self, query: &Test, node: Node<'a>) -> Result<Vec<Node<'a>>, Error> {
        match query {
            Test::RelQuery(segments) => self.follow(node, segments),
            Test::AbsQuery(query) => self.follow(self.root, &query.segments),
            Test::Function(function) => Err(unsupported(function)),
        }
    }
}

/// Numbers and strings have an order. Other values are equal, or cannot be compared.
fn order_of(left: Node<'_>, right: Node<'_>) -> Option<Ordering> {
    match (left.kind(), right.kind()) {
        (Kind::Integer, Kind::Integer) => left.as_i64().partial_cmp(&right.as_i64()),
        (Kind::Integer | Kind::Number, Kind::Integer | Kind::Number) => left.as_f64().partial_cmp(&right.as_f64()),
        (Kind::String, Kind::String) => left.as_string().partial_cmp(&right.as_string()),
        _ => left.equals(right).then_some(Ordering::Equal),
    }
}

fn length_of(node: Node<'_>) -> Option<usize> {
    match node.kind() {
        Kind::Array | Kind::Object => Some(node.children().count()),
        _ => Some(str::from_utf8(&node.as_string()?).ok()?.chars().count()),
    }
}

fn unsupported(function: &TestFunction) -> Error {
    Error::Path(format!("the function {function} is not supported here"))
}
