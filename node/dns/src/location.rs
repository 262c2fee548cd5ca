//! A place on the earth, and the great-circle distance between two. The DNS server selects a client's region by it.

use pontoon_proto::peer as pb;
use std::fmt;

/// Coordinates are stored in units of about 11 m, so that locations can be compared exactly.
const UNITS_PER_DEGREE: f64 = 10_000.0;

const EARTH_RADIUS_KM: f64 = 6_371.0;

/// A latitude and a longitude.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Location {
    latitude: i32,
    longitude: i32,
}

impl Location {
    /// Takes degrees north and east. `None` if either is out of range.
    pub fn new(latitude: f64, longitude: f64) -> Option<Self> {
        let units = |degrees: f64| (degrees * UNITS_PER_DEGREE).round() as i32;
        (latitude.abs() <= 90.0 && longitude.abs() <= 180.0).then(|| Self {
            latitude: units(latitude),
            longitude: units(longitude),
        })
    }

    fn degrees(self) -> [f64; 2] {
        [self.latitude, self.longitude].map(|units| f64::from(units) / UNITS_PER_DEGREE)
    }

    /// The great-circle distance, by the haversine formula.
    pub fn kilometers_to(self, other: Self) -> u32 {
        let from = self.degrees().map(f64::to_radians);
        let to = other.degrees().map(f64::to_radians);
        let haversine = |angle: f64| (angle / 2.0).sin().powi(2);
        let sum =
            haversine(to[0] - from[0]) + from[0].cos() * to[0].cos() * haversine(to[1] - from[1]);
        (2.0 * EARTH_RADIUS_KM * sum.min(1.0).sqrt().asin()).round() as u32
    }
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [latitude, longitude] = self.degrees();
        write!(f, "{latitude:.2},{longitude:.2}")
    }
}

impl From<Location> for pb::Location {
    fn from(location: Location) -> Self {
        let [latitude, longitude] = location.degrees();
        Self {
            latitude,
            longitude,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn distances_follow_great_circles() {
        for (from, to, kilometers) in [
            ([0.0, 0.0], [0.0, 0.0], 0),
            ([0.0, 0.0], [90.0, 0.0], 10_008),
            ([30.0, 20.0], [-30.0, -160.0], 20_015),
            ([0.0, 179.5], [0.0, -179.5], 111),
            ([89.0, 0.0], [89.0, 180.0], 222),
        ] {
            let [from, to] = [from, to].map(|[north, east]| Location::new(north, east).unwrap());
            assert_eq!(from.kilometers_to(to), kilometers, "{from} to {to}");
        }
    }

    #[test]
    fn coordinates_out_of_range_are_rejected() {
        for [north, east] in [[91.0, 0.0], [0.0, -181.0], [f64::NAN, 0.0]] {
            assert_eq!(Location::new(north, east), None);
        }
    }
}
