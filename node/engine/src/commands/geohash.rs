//! Geohashes: encodes points on Earth as sorted set scores, and finds the score ranges around a point.
//!
//! A score has 52 bits, which alternately halve the longitude range and the latitude range. The points in one grid cell
//! therefore have consecutive scores, and a search scans the nine cells around its centre. This is Redis's variant of a
//! geohash: latitudes end at ±85.05112878, as in Web Mercator (EPSG:3857). Distances are measured on a sphere
//! (haversine).

/// How many times each coordinate's range is halved to compute a score.
const STEPS_MAX: u32 = 26;
pub(super) const LONGITUDE_MAX: f64 = 180.0;
pub(super) const LATITUDE_MAX: f64 = 85.051_128_78;
/// The Earth's radius for computing distances, in metres.
const EARTH_RADIUS_M: f64 = 6_372_797.560_856;
/// Half of the equator on the Mercator map, in metres.
const MERCATOR_MAX_M: f64 = 20_037_726.37;

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Point {
    pub(super) longitude: f64,
    pub(super) latitude: f64,
}

/// A cell of a grid that has 2^steps rows and columns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Cell {
    steps: u32,
    column: u32,
    row: u32,
}

/// A bounding box of longitudes and latitudes.
#[derive(Clone, Copy, Debug)]
struct Bounds {
    west: f64,
    south: f64,
    east: f64,
    north: f64,
}

const WORLD: Bounds = Bounds { west: -LONGITUDE_MAX, south: -LATITUDE_MAX, east: LONGITUDE_MAX, north: LATITUDE_MAX };
/// The bounds of a standard geohash, whose latitudes reach the poles.
const STANDARD_WORLD: Bounds = Bounds { south: -90.0, north: 90.0, ..WORLD };

impl Cell {
    fn of(point: Point, steps: u32, world: Bounds) -> Self {
        let Bounds { west, south, east, north } = world;
        let cells = (1_u64 << steps) as f64;
        Self {
            steps,
            column: ((point.longitude - west) / (east - west) * cells) as u32,
            row: ((point.latitude - south) / (north - south) * cells) as u32,
        }
    }

    fn of_bits(bits: u64) -> Self {
        Self { steps: STEPS_MAX, column: gather(bits >> 1), row: gather(bits) }
    }

    fn bits(self) -> u64 {
        spread(self.column) << 1 | spread(self.row)
    }

    fn bounds(self) -> Bounds {
        let cells = (1_u64 << self.steps) as f64;
        let at = |index: u32, low: f64, high: f64| low + f64::from(index) / cells * (high - low);
        let Bounds { west, south, east, north } = WORLD;
        Bounds {
            west: at(self.column, west, east),
            south: at(self.row, south, north),
            east: at(self.column.wrapping_add(1), west, east),
            north: at(self.row.wrapping_add(1), south, north),
        }
    }

    /// The cell that is `columns` and `rows` away, wrapping around at the edges of the map. The maximum longitude and
    /// latitude map to cells just outside the grid, so an index that does not move is not wrapped.
    fn neighbour(self, columns: i32, rows: i32) -> Self {
        let shift = |index: u32, by: i32| match by {
            0 => index,
            by => index.wrapping_add_signed(by) & ((1 << self.steps) - 1),
        };
        Self { column: shift(self.column, columns), row: shift(self.row, rows), ..self }
    }

    /// The half-open range of scores of the points in the cell.
    fn scores(self) -> (f64, f64) {
        let shift = 2 * (STEPS_MAX - self.steps);
        ((self.bits() << shift) as f64, ((self.bits() + 1) << shift) as f64)
    }
}

/// Inserts a zero before each bit.
fn spread(bits: u32) -> u64 {
    let mut bits = u64::from(bits);
    for (shift, mask) in [
        (16, 0x0000_ffff_0000_ffff),
        (8, 0x00ff_00ff_00ff_00ff),
        (4, 0x0f0f_0f0f_0f0f_0f0f),
        (2, 0x3333_3333_3333_3333),
        (1, 0x5555_5555_5555_5555),
    ] {
        bits = (bits | bits << shift) & mask;
    }
    bits
}

/// Extracts every other bit, starting with the lowest. This is the inverse of `spread`.
fn gather(bits: u64) -> u32 {
    let mut bits = bits & 0x5555_5555_5555_5555;
    for (shift, mask) in [
        (1, 0x3333_3333_3333_3333),
        (2, 0x0f0f_0f0f_0f0f_0f0f),
        (4, 0x00ff_00ff_00ff_00ff),
        (8, 0x0000_ffff_0000_ffff),
        (16, 0x0000_0000_ffff_ffff),
    ] {
        bits = (bits | bits >> shift) & mask;
    }
    bits as u32
}

/// Encodes a point as a score.
pub(super) fn score_of(point: Point) -> u64 {
    Cell::of(point, STEPS_MAX, WORLD).bits()
}

/// Decodes a score to the centre of its cell. A score that is not a valid geohash still yields a point: negative scores
/// wrap around from 2^64.
pub(super) fn point_of(score: f64) -> Point {
    let bits = if score < 0.0 { score as i64 as u64 } else { score as u64 };
    // A score that does not fit in 64 bits counts as 0.
    let bits = if score >= 2_f64.powi(64) { 0 } else { bits };
    let Bounds { west, south, east, north } = Cell::of_bits(bits).bounds();
    Point {
        longitude: ((west + east) / 2.0).clamp(-LONGITUDE_MAX, LONGITUDE_MAX),
        latitude: ((south + north) / 2.0).clamp(-LATITUDE_MAX, LATITUDE_MAX),
    }
}

/// The standard 11-character geohash of a point. The last character is always `0`, because there are only 52 bits.
pub(super) fn geohash_text(point: Point) -> [u8; 11] {
    const DIGITS: &[u8; 32] = b"0123456789bcdefghjkmnpqrstuvwxyz";
    let bits = Cell::of(point, STEPS_MAX, STANDARD_WORLD).bits();
    let mut text = [b'0'; 11];
    for (digit, shift) in text.iter_mut().zip((2..=47).rev().step_by(5)) {
        *digit = DIGITS.get((bits >> shift & 0x1f) as usize).copied().unwrap_or(b'0');
    }
    text
}

/// The distance between two points, in metres.
pub(super) fn distance_m(a: Point, b: Point) -> f64 {
    let v = ((b.longitude.to_radians() - a.longitude.to_radians()) / 2.0).sin();
    if v == 0.0 {
        return latitude_distance_m(a.latitude, b.latitude);
    }
    let lat_a = a.latitude.to_radians();
    let lat_b = b.latitude.to_radians();
    let u = ((lat_b - lat_a) / 2.0).sin();
    2.0 * EARTH_RADIUS_M * (u * u + lat_a.cos() * lat_b.cos() * v * v).sqrt().asin()
}

fn latitude_distance_m(a: f64, b: f64) -> f64 {
    EARTH_RADIUS_M * (b.to_radians() - a.to_radians()).abs()
}

/// The shape of a search area. Lengths are in metres.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Shape {
    Circle { radius_m: f64 },
    Box { width_m: f64, height_m: f64 },
    Polygon(Vec<Point>),
}

/// A shape and its centre.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Area {
    pub(super) centre: Point,
    pub(super) shape: Shape,
}

impl Area {
    /// A polygon, whose centre is the mean of its corners in 3D coordinates.
    pub(super) fn polygon(corners: Vec<Point>) -> Self {
        let mut x = 0.0;
        let mut y = 0.0;
        let mut z = 0.0;
        for corner in &corners {
            let longitude = corner.longitude.to_radians();
            let latitude = corner.latitude.to_radians();
            x += EARTH_RADIUS_M * latitude.cos() * longitude.cos();
            y += EARTH_RADIUS_M * latitude.cos() * longitude.sin();
            z += EARTH_RADIUS_M * latitude.sin();
        }
        let count = corners.len() as f64;
        (x, y, z) = (x / count, y / count, z / count);
        let centre =
            Point { longitude: y.atan2(x).to_degrees(), latitude: z.atan2((x * x + y * y).sqrt()).to_degrees() };
        Self { centre, shape: Shape::Polygon(corners) }
    }

    /// The distance of a point from the centre, in metres, or `None` if the point is outside the shape.
    pub(super) fn distance_within_m(&self, point: Point) -> Option<f64> {
        let is_within = match &self.shape {
            Shape::Circle { radius_m } => {
                return Some(distance_m(self.centre, point)).filter(|distance| distance <= radius_m);
            }
            Shape::Box { width_m, height_m } => {
                let across = Point { longitude: self.centre.longitude, latitude: point.latitude };
                latitude_distance_m(point.latitude, self.centre.latitude) <= height_m / 2.0
                    && distance_m(point, across) <= width_m / 2.0
            }
            Shape::Polygon(corners) => is_in_polygon(point, corners),
        };
        is_within.then(|| distance_m(self.centre, point))
    }

    /// The score ranges that cover the shape, in the order in which they are searched.
    pub(super) fn scores(&self) -> Vec<(f64, f64)> {
        let bounds = self.bounds();
        let mut steps = steps_for(self.reach_m(bounds), self.centre.latitude);
        let mut middle = Cell::of(self.centre, steps, WORLD);
        let [north, south, east, west] =
            [(0, 1), (0, -1), (1, 0), (-1, 0)].map(|(columns, rows)| middle.neighbour(columns, rows).bounds());
        let is_too_small = north.north < bounds.north
            || south.south > bounds.south
            || east.east < bounds.east
            || west.west > bounds.west;
        if steps > 1 && is_too_small {
            steps -= 1;
            middle = Cell::of(self.centre, steps, WORLD);
        }
        let inner = middle.bounds();
        let can_skip = steps >= 2;
        let needed = |columns: i32, rows: i32| {
            let is_outside = columns < 0 && inner.west < bounds.west
                || columns > 0 && inner.east > bounds.east
                || rows < 0 && inner.south < bounds.south
                || rows > 0 && inner.north > bounds.north;
            !(can_skip && is_outside)
        };
        let around = [(0, 1), (0, -1), (1, 0), (-1, 0), (1, 1), (-1, 1), (1, -1), (-1, -1)];
        let around = around.into_iter().filter(|(columns, rows)| needed(*columns, *rows));
        let mut cells: Vec<Cell> =
            std::iter::once(middle).chain(around.map(|(columns, rows)| middle.neighbour(columns, rows))).collect();
        // If the cells are large, two neighbours can be the same cell.
        cells.dedup();
        cells.into_iter().map(Cell::scores).collect()
    }

    fn bounds(&self) -> Bounds {
        let (width_m, height_m) = match &self.shape {
            Shape::Circle { radius_m } => (*radius_m, *radius_m),
            Shape::Box { width_m, height_m } => (width_m / 2.0, height_m / 2.0),
            Shape::Polygon(corners) => {
                let empty = Bounds { west: f64::MAX, south: f64::MAX, east: f64::MIN, north: f64::MIN };
                return corners.iter().fold(empty, |bounds, corner| Bounds {
                    west: bounds.west.min(corner.longitude),
                    south: bounds.south.min(corner.latitude),
                    east: bounds.east.max(corner.longitude),
                    north: bounds.north.max(corner.latitude),
                });
            }
        };
        let Point { longitude, latitude } = self.centre;
        let height = (height_m / EARTH_RADIUS_M).to_degrees();
        // A degree of longitude is shortest at the side that is nearer to a pole.
        let nearer_pole = if latitude < 0.0 { latitude - height } else { latitude + height };
        let width = (width_m / EARTH_RADIUS_M / nearer_pole.to_radians().cos()).to_degrees();
        Bounds { west: longitude - width, south: latitude - height, east: longitude + width, north: latitude + height }
    }

    /// The maximum distance from the centre to the shape's edge, in metres.
    fn reach_m(&self, bounds: Bounds) -> f64 {
        match &self.shape {
            Shape::Circle { radius_m } => *radius_m,
            // `hypot` would need glibc 2.35.
            Shape::Box { width_m, height_m } => (width_m * width_m + height_m * height_m).sqrt() / 2.0,
            Shape::Polygon(_) => {
                let Bounds { west, south, east, north } = bounds;
                let corners = [(west, north), (east, north), (west, south), (east, south)];
                let distances =
                    corners.map(|(longitude, latitude)| distance_m(self.centre, Point { longitude, latitude }));
                distances.into_iter().fold(0.0, f64::max)
            }
        }
    }
}

/// The number of times to halve the map so that nine cells cover everything within `reach_m` of a point.
fn steps_for(reach_m: f64, latitude: f64) -> u32 {
    if reach_m == 0.0 {
        return STEPS_MAX;
    }
    let mut reach_m = reach_m;
    let mut steps = 1_i32;
    while reach_m < MERCATOR_MAX_M {
        reach_m *= 2.0;
        steps += 1;
    }
    // Cells are narrower towards the poles.
    steps -= 2 + i32::from(latitude.abs() > 66.0) + i32::from(latitude.abs() > 80.0);
    steps.clamp(1, STEPS_MAX as i32).unsigned_abs()
}

/// Whether a ray going east from the point crosses an odd number of the polygon's sides.
fn is_in_polygon(point: Point, corners: &[Point]) -> bool {
    let Point { longitude: x, latitude: y } = point;
    let before = corners.last().into_iter().chain(corners);
    let crossings = corners.iter().zip(before).filter(|(a, b)| {
        (a.latitude > y) != (b.latitude > y)
            && x < (b.longitude - a.longitude) * (y - a.latitude) / (b.latitude - a.latitude) + a.longitude
    });
    crossings.count() % 2 == 1
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn point() -> impl Strategy<Value = Point> {
        (-180.0..180.0, -85.05..85.05).prop_map(|(longitude, latitude)| Point { longitude, latitude })
    }

    proptest! {
        #[test]
        fn a_score_preserves_its_point_to_a_metre(point in point()) {
            let decoded = point_of(score_of(point) as f64);
            prop_assert!(distance_m(point, decoded) < 1.0, "{:?} became {:?}", point, decoded);
        }

        #[test]
        fn the_score_ranges_of_a_circle_cover_its_points(
            centre in point(), angle in 0.0..std::f64::consts::TAU,
            reach_m in 1.0..1_000_000.0_f64,
            part in 0.0..0.99_f64,
        ) {
            // Outside these bounds, a circle could cross the edge of the map.
            prop_assume!(centre.latitude.abs() < 70.0 && centre.longitude.abs() < 150.0);
            let north_m = reach_m * part * angle.sin();
            let east_m = reach_m * part * angle.cos();
            let latitude = centre.latitude + (north_m / EARTH_RADIUS_M).to_degrees();
            let east = (east_m / EARTH_RADIUS_M / latitude.to_radians().cos()).to_degrees();
            let point = Point { longitude: centre.longitude + east, latitude };
            let area = Area { centre, shape: Shape::Circle { radius_m: reach_m } };
            let score = score_of(point) as f64;
            if area.distance_within_m(point).is_some() {
                prop_assert!(area.scores().iter().any(|(first, end)| (*first..*end).contains(&score)));
            }
        }
    }

    #[test]
    fn a_known_point_has_the_expected_geohash() {
        let palermo = Point { longitude: 13.361_389, latitude: 38.115_556 };
        assert_eq!(score_of(palermo), 3_479_099_956_230_698);
        assert_eq!(&geohash_text(point_of(3_479_099_956_230_698.0)), b"sqc8b49rny0");
    }
}
