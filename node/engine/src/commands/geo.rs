//! Geospatial commands. They store points as members of a sorted set, with geohashes as scores.

use super::geohash::{Area, LATITUDE_MAX, LONGITUDE_MAX, Point, Shape, distance_m, geohash_text, point_of, score_of};
use super::options::{float, int, is};
use super::sorted_set_ranges::store;
use super::sorted_sets::zadd;
use super::{CommandError, CommandResult};
use crate::engine::{CopyBudget, Txn};
use crate::invariant::OrBug;
use crate::keyspace::{Item, SortedSetRef};
use crate::resp::{ReplyBuf, parse_double, text_of, write_int};

pub(crate) fn geoadd(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, _, rest @ ..] = args else { return Err(CommandError::Syntax) };
    let is_option = |word: &&&[u8]| ["NX", "XX", "CH"].iter().any(|option| is(word, option));
    let options = rest.iter().take_while(is_option).count();
    let (given, points) = rest.split_at_checked(options).or_bug();
    let has = |option| given.iter().any(|word| is(word, option));
    let (points, []) = points.as_chunks::<3>() else { return Err(CommandError::Syntax) };
    if has("NX") && has("XX") {
        return Err(CommandError::Syntax);
    }
    let mut scored: Vec<Vec<u8>> = Vec::with_capacity(points.len());
    for [longitude, latitude, _] in points {
        let score = score_of(parse_point(longitude, latitude)?);
        scored.push(write_int(i64::try_from(score).unwrap_or(i64::MAX), &mut [0; 20]).to_vec());
    }
    let mut request = args.get(..options + 2).or_bug().to_vec();
    for (score, [_, _, member]) in scored.iter().zip(points) {
        request.extend([score.as_slice(), member]);
    }
    txn.set_command_name("zadd");
    zadd(txn, &request, reply)
}

pub(crate) fn geopos(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    reply_points(txn, args, reply, |point, reply| match point {
        Some(point) => reply_point(point, reply),
        None => reply.null_array(),
    })
}

pub(crate) fn geohash(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    reply_points(txn, args, reply, |point, reply| match point {
        Some(point) => reply.bulk(&geohash_text(point)),
        None => reply.null(),
    })
}

/// Calls `write_point` for each requested member, with the member's point or with `None` if it is not in the set.
fn reply_points(
    txn: &mut Txn<'_>,
    args: &[&[u8]],
    reply: &mut ReplyBuf,
    write_point: fn(Option<Point>, &mut ReplyBuf),
) -> CommandResult {
    let [_, key, members @ ..] = args else { return Err(CommandError::Syntax) };
    let key = txn.key(key);
    let seed = txn.engine.seed;
    let set = txn.sorted_set(&key)?;
    reply.array(members.len());
    for member in members {
        write_point(set.and_then(|set| set.score(seed, member)).map(point_of), reply);
    }
    Ok(())
}

pub(crate) fn geodist(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, key, from, to, unit @ ..] = args else { return Err(CommandError::Syntax) };
    let unit_m = match unit {
        [] => 1.0,
        [unit] => parse_unit(unit)?,
        _ => return Err(CommandError::Syntax),
    };
    let key = txn.key(key);
    let seed = txn.engine.seed;
    let set = txn.sorted_set(&key)?;
    let point = |member| set.and_then(|set| set.score(seed, member)).map(point_of);
    match (point(from), point(to)) {
        (Some(from), Some(to)) => reply_distance(distance_m(from, to) / unit_m, reply),
        _ => reply.null(),
    }
    Ok(())
}

pub(crate) fn georadius(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    search(txn, args, SearchForm::Radius { by_member: false, may_store: true }, reply)
}

pub(crate) fn georadius_ro(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    search(txn, args, SearchForm::Radius { by_member: false, may_store: false }, reply)
}

pub(crate) fn georadiusbymember(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    search(txn, args, SearchForm::Radius { by_member: true, may_store: true }, reply)
}

pub(crate) fn georadiusbymember_ro(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    search(txn, args, SearchForm::Radius { by_member: true, may_store: false }, reply)
}

pub(crate) fn geosearch(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    search(txn, args, SearchForm::Search, reply)
}

pub(crate) fn geosearchstore(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    search(txn, args, SearchForm::SearchStore, reply)
}

/// The syntax of a search command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SearchForm {
    /// GEORADIUS and its variants: the centre and the radius come first.
    Radius {
        by_member: bool,
        may_store: bool,
    },
    Search,
    SearchStore,
}

/// The parsed arguments of a search.
#[derive(Debug)]
struct Search<'a> {
    centre: Option<Point>,
    /// Also `None` if the key does not exist, in which case the search finds nothing.
    shape: Option<Shape>,
    /// The length in metres of the unit that distances are given in.
    unit_m: f64,
    with_distance: bool,
    with_score: bool,
    with_coordinates: bool,
    descending: Option<bool>,
    count: Option<usize>,
    /// ANY: stop after the first `count` matches instead of looking for the nearest ones.
    any: bool,
    store: Option<&'a [u8]>,
    stores_distance: bool,
}

/// Looks up a member's point. Returns `None` if the key does not exist.
type Locate<'a> = &'a dyn Fn(&[u8]) -> Result<Option<Point>, CommandError>;

impl<'a> Search<'a> {
    fn parse(args: &[&'a [u8]], form: SearchForm, locate: Locate<'_>) -> Result<Self, CommandError> {
        let mut search = Self {
            centre: None,
            shape: None,
            unit_m: 1.0,
            with_distance: false,
            with_score: false,
            with_coordinates: false,
            descending: None,
            count: None,
            any: false,
            store: None,
            stores_distance: false,
        };
        let options = match (form, args) {
            (SearchForm::Radius { by_member: false, .. }, [_, _, longitude, latitude, radius, unit, options @ ..]) => {
                search.centre = Some(parse_point(longitude, latitude)?);
                search.set_radius(radius, unit)?;
                options
            }
            (SearchForm::Radius { by_member: true, .. }, [_, _, member, radius, unit, options @ ..]) => {
                search.centre = locate(member)?;
                if search.centre.is_some() {
                    search.set_radius(radius, unit)?;
                }
                options
            }
            (SearchForm::Search, [_, _, options @ ..]) => options,
            (SearchForm::SearchStore, [_, to, _, options @ ..]) => {
                search.store = Some(to);
                options
            }
            _ => return Err(CommandError::Syntax),
        };
        match form {
            SearchForm::Radius { may_store, .. } => search.parse_common(options, |search, word, tail| match tail {
                [to, tail @ ..] if may_store && (is(word, "STORE") || is(word, "STOREDIST")) => {
                    (search.store, search.stores_distance) = (Some(*to), is(word, "STOREDIST"));
                    Ok(tail)
                }
                _ => Err(CommandError::Syntax),
            })?,
            SearchForm::Search | SearchForm::SearchStore => search.parse_search(options, args, form, locate)?,
        }
        search.check(form)?;
        Ok(search)
    }

    /// Parses the options that all forms share. Passes every other option to `other`, which returns the words that
    /// follow that option.
    fn parse_common<'b>(
        &mut self,
        mut rest: &'b [&'a [u8]],
        mut other: impl FnMut(&mut Self, &'a [u8], &'b [&'a [u8]]) -> Result<&'b [&'a [u8]], CommandError>,
    ) -> CommandResult {
        while let [word, tail @ ..] = rest {
            rest = tail;
            match () {
                () if is(word, "WITHDIST") => self.with_distance = true,
                () if is(word, "WITHHASH") => self.with_score = true,
                () if is(word, "WITHCOORD") => self.with_coordinates = true,
                () if is(word, "ANY") => self.any = true,
                () if is(word, "ASC") => self.descending = Some(false),
                () if is(word, "DESC") => self.descending = Some(true),
                () if is(word, "COUNT") && !tail.is_empty() => {
                    let (count, tail) = tail.split_first().ok_or(CommandError::Syntax)?;
                    let count = usize::try_from(int(count)?).ok().filter(|count| *count > 0);
                    self.count = Some(count.ok_or(CommandError::Other("ERR COUNT must be > 0"))?);
                    rest = tail;
                }
                () => rest = other(self, word, tail)?,
            }
        }
        Ok(())
    }

    /// Reads the options of GEOSEARCH, which name the centre and the shape.
    fn parse_search(
        &mut self,
        options: &[&'a [u8]],
        args: &[&[u8]],
        form: SearchForm,
        locate: Locate<'_>,
    ) -> CommandResult {
        let mut from_member = false;
        let mut from_point = false;
        let mut by_polygon = false;
        let mut by_radius = false;
        let mut by_box = false;
        self.parse_common(options, |search, word, tail| match tail {
            _ if form == SearchForm::SearchStore && is(word, "STOREDIST") => {
                search.stores_distance = true;
                Ok(tail)
            }
            [member, tail @ ..] if is(word, "FROMMEMBER") && !from_point && !by_polygon => {
                search.centre = locate(member)?;
                from_member = true;
                Ok(tail)
            }
            [longitude, latitude, tail @ ..] if is(word, "FROMLONLAT") && !from_member && !by_polygon => {
                search.centre = Some(parse_point(longitude, latitude)?);
                from_point = true;
                Ok(tail)
            }
            [radius, unit, tail @ ..] if is(word, "BYRADIUS") && !by_box && !by_polygon => {
                search.set_radius(radius, unit)?;
                by_radius = true;
                Ok(tail)
            }
            [width, height, unit, tail @ ..] if is(word, "BYBOX") && !by_radius && !by_polygon => {
                let length = |text, error| parse_double(text).ok_or(CommandError::Other(error));
                let width = length(width, "ERR need numeric width")?;
                let height = length(height, "ERR need numeric height")?;
                if width < 0.0 || height < 0.0 {
                    return Err(CommandError::Other("ERR height or width cannot be negative"));
                }
                search.unit_m = parse_unit(unit)?;
                search.shape = Some(Shape::Box { width_m: width * search.unit_m, height_m: height * search.unit_m });
                by_box = true;
                Ok(tail)
            }
            [count, tail @ ..]
                if is(word, "BYPOLYGON")
                    && !tail.is_empty()
                    && !(by_radius || by_box || by_polygon || from_member || from_point) =>
            {
                let (corners, tail) = parse_corners(count, tail)?;
                let Area { centre, shape } = Area::polygon(corners);
                (search.centre, search.shape, search.unit_m) = (Some(centre), Some(shape), 1.0);
                by_polygon = true;
                Ok(tail)
            }
            _ => Err(CommandError::Syntax),
        })?;
        self.check_store_option(form)?;
        let name = args.first().map_or_else(String::new, |name| text_of(name));
        if !(from_member || from_point || by_polygon) {
            return Err(CommandError::Formatted(format!(
                "ERR exactly one of FROMMEMBER or FROMLONLAT can be specified for {name}"
            )));
        }
        if !(by_radius || by_box || by_polygon) {
            return Err(CommandError::Formatted(format!(
                "ERR exactly one of BYRADIUS, BYBOX and BYPOLYGON can be specified for {name}"
            )));
        }
        Ok(())
    }

    fn check(&self, form: SearchForm) -> CommandResult {
        self.check_store_option(form)?;
        if self.any && self.count.is_none() {
            return Err(CommandError::Other("ERR the ANY argument requires COUNT argument"));
        }
        Ok(())
    }

    fn check_store_option(&self, form: SearchForm) -> CommandResult {
        if self.store.is_none() || !self.has_details() {
            return Ok(());
        }
        Err(CommandError::Other(if form == SearchForm::SearchStore {
            "ERR GEOSEARCHSTORE is not compatible with WITHDIST, WITHHASH and WITHCOORD options"
        } else {
            "ERR STORE option in GEORADIUS is not compatible with WITHDIST, WITHHASH and WITHCOORD options"
        }))
    }

    /// Whether the reply contains more than the members' names.
    fn has_details(&self) -> bool {
        self.with_distance || self.with_score || self.with_coordinates
    }

    fn set_radius(&mut self, radius: &[u8], unit: &[u8]) -> CommandResult {
        let radius = parse_double(radius).ok_or(CommandError::Other("ERR need numeric radius"))?;
        if radius < 0.0 {
            return Err(CommandError::Other("ERR radius cannot be negative"));
        }
        self.unit_m = parse_unit(unit)?;
        self.shape = Some(Shape::Circle { radius_m: radius * self.unit_m });
        Ok(())
    }

    /// Returns the matching members of `set`, in the order of the reply.
    fn find<'s>(&self, set: SortedSetRef<'s>) -> Vec<SearchMatch<'s>> {
        let (Some(centre), Some(shape)) = (self.centre, self.shape.clone()) else { return Vec::new() };
        let area = Area { centre, shape };
        let enough = if self.any { self.count } else { None }.unwrap_or(usize::MAX);
        let mut found = Vec::new();
        for (first, end) in area.scores() {
            let from = set.partition_point(|score, _| score < first);
            let to = set.partition_point(|score, _| score < end);
            let within = set.range(from, to.max(from), false).filter_map(|(member, score)| {
                let point = point_of(score);
                area.distance_within_m(point).map(|distance_m| SearchMatch { member, score, point, distance_m })
            });
            found.extend(within.take(enough - found.len()));
        }
        // COUNT without ANY returns the nearest matches, so it implies ascending order.
        let descending = self.descending.or((self.count.is_some() && !self.any).then_some(false));
        if let Some(descending) = descending {
            found.sort_by(|a: &SearchMatch<'_>, b| {
                let order = a.distance_m.total_cmp(&b.distance_m);
                if descending { order.reverse() } else { order }
            });
        }
        found.truncate(self.count.unwrap_or(usize::MAX));
        found
    }
}

#[derive(Debug)]
struct SearchMatch<'a> {
    member: Item<'a>,
    score: f64,
    point: Point,
    distance_m: f64,
}

fn search(txn: &mut Txn<'_>, args: &[&[u8]], form: SearchForm, reply: &mut ReplyBuf) -> CommandResult {
    let at = if form == SearchForm::SearchStore { 2 } else { 1 };
    let key = txn.key(args.get(at).ok_or(CommandError::Syntax)?);
    let seed = txn.engine.seed;
    let mut budget = CopyBudget::new(txn, reply);
    txn.count_next_lookup();
    let set = txn.sorted_set(&key)?;
    let locate = |member: &[u8]| match set {
        None => Ok(None),
        Some(set) => match set.score(seed, member) {
            Some(score) => Ok(Some(point_of(score))),
            None => Err(CommandError::Formatted(format!("ERR member {} does not exist", text_of(member)))),
        },
    };
    let search = Search::parse(args, form, &locate)?;
    let found = set.map_or_else(Vec::new, |set| search.find(set));
    if let Some(to) = search.store {
        let score = |found: &SearchMatch<'_>| {
            if search.stores_distance { found.distance_m / search.unit_m } else { found.score }
        };
        let members = found.iter().map(|found| Ok((budget.copy(&found.member.text())?, score(found))));
        let members = members.collect::<Result<_, CommandError>>()?;
        txn.set_command_name(if form == SearchForm::SearchStore { "geosearchstore" } else { "georadiusstore" });
        let to = txn.key(to);
        return store(txn, &to, members, reply);
    }
    reply.array(found.len());
    let parts = [search.with_distance, search.with_score, search.with_coordinates].iter().filter(|part| **part).count();
    for SearchMatch { member, score, point, distance_m } in found {
        if search.has_details() {
            reply.array(parts + 1);
        }
        reply.bulk(&member.text());
        if search.with_distance {
            reply_distance(distance_m / search.unit_m, reply);
        }
        if search.with_score {
            reply.integer(score as i64);
        }
        if search.with_coordinates {
            reply_point(point, reply);
        }
    }
    Ok(())
}

fn parse_point(longitude: &[u8], latitude: &[u8]) -> Result<Point, CommandError> {
    let point = Point { longitude: float(longitude)?, latitude: float(latitude)? };
    let Point { longitude, latitude } = point;
    if longitude.abs() > LONGITUDE_MAX || latitude.abs() > LATITUDE_MAX {
        return Err(CommandError::Formatted(format!(
            "ERR invalid longitude,latitude pair {longitude:.6},{latitude:.6}"
        )));
    }
    Ok(point)
}

/// Parses `count` polygon corners from `rest`. Returns the corners and the remaining arguments.
fn parse_corners<'a, 'b>(count: &[u8], rest: &'b [&'a [u8]]) -> Result<(Vec<Point>, &'b [&'a [u8]]), CommandError> {
    let count = int(count).ok().and_then(|count| i32::try_from(count).ok());
    let count = count.ok_or(CommandError::Other("ERR invalid number of vertices"))?;
    let count = usize::try_from(count).unwrap_or(0);
    let split = count.checked_mul(2).and_then(|len| rest.split_at_checked(len)).filter(|_| count >= 3);
    let too_few = CommandError::Other("ERR GEOSEARCH BYPOLYGON must have at least 3 vertices");
    let (corners, tail) = split.ok_or(too_few)?;
    let corners = corners.as_chunks::<2>().0.iter().map(|[longitude, latitude]| parse_point(longitude, latitude));
    Ok((corners.collect::<Result<_, _>>()?, tail))
}

/// Parses a unit, and returns its length in metres.
fn parse_unit(unit: &[u8]) -> Result<f64, CommandError> {
    match () {
        () if is(unit, "M") => Ok(1.0),
        () if is(unit, "KM") => Ok(1_000.0),
        () if is(unit, "FT") => Ok(0.3048),
        () if is(unit, "MI") => Ok(1_609.34),
        () => Err(CommandError::Other("ERR unsupported unit provided. please use M, KM, FT, MI")),
    }
}

/// Replies with a distance rounded to four decimal places.
fn reply_distance(distance: f64, reply: &mut ReplyBuf) {
    reply.bulk(format!("{:.4}", (distance * 10_000.0).round_ties_even() / 10_000.0).as_bytes());
}

/// Replies with the longitude and latitude, each with up to 17 decimal places.
fn reply_point(point: Point, reply: &mut ReplyBuf) {
    reply.array(2);
    for degrees in [point.longitude, point.latitude] {
        let text = format!("{degrees:.17}");
        reply.decimal(text.trim_end_matches('0').trim_end_matches('.'));
    }
}
