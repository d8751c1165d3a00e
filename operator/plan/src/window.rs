//! The maintenance window, in which rolling updates and other routine replacements may start. The time zone database is
//! compiled in, because the image may have none.

use jiff::civil::{Time, Weekday};
use jiff::tz::{TimeZone, TimeZoneDatabase};
use jiff::{SignedDuration, ToSpan, Zoned};

use crate::Timestamp;
use crate::crd::{Day, Window};

/// A weekly period during which routine replacements may start.
#[derive(Clone, Debug, PartialEq)]
pub struct MaintenanceWindow {
    /// On which days it opens.
    days: Vec<Weekday>,
    from: Time,
    stays_open: SignedDuration,
    zone: TimeZone,
}

/// The days to search, relative to today. A window lasts up to 24 hours and a day up to 25, so an open window may have
/// started two days ago. The next one starts within a week.
const DAYS: std::ops::RangeInclusive<i32> = -2..=8;

impl MaintenanceWindow {
    pub(crate) fn of(window: &Window) -> Result<Self, String> {
        let Window { days, from, hours, time_zone } = window;
        let zone = TimeZoneDatabase::bundled().get(time_zone);
        let zone = zone.map_err(|_| format!("timeZone must be a name such as Europe/Berlin, not {time_zone}"))?;
        let from =
            Time::strptime("%H:%M", from).map_err(|_| format!("from must be a time such as 02:00, not {from}"))?;
        if !(1..=24).contains(hours) {
            return Err("hours must be between 1 and 24".to_owned());
        }
        let all = [Day::Mon, Day::Tue, Day::Wed, Day::Thu, Day::Fri, Day::Sat, Day::Sun];
        let days = if days.is_empty() { &all[..] } else { &days[..] };
        Ok(Self {
            days: days.iter().map(|day| weekday(*day)).collect(),
            from,
            stays_open: SignedDuration::from_hours(i64::from(*hours)),
            zone,
        })
    }

    /// When the window opens next. `None` while it is open.
    #[must_use]
    pub fn opens(&self, now: Timestamp) -> Option<Zoned> {
        let today = now.to_zoned(self.zone.clone()).date();
        for day in DAYS.filter_map(|days| today.checked_add(days.days()).ok()) {
            // A time that a daylight saving change skips is moved to the following hour.
            let Ok(begin) = day.to_datetime(self.from).to_zoned(self.zone.clone()) else { continue };
            let Ok(end) = begin.checked_add(self.stays_open) else { continue };
            if self.days.contains(&day.weekday()) && now < end.timestamp() {
                return Some(begin).filter(|begin| now < begin.timestamp());
            }
        }
        None
    }
}

fn weekday(day: Day) -> Weekday {
    match day {
        Day::Mon => Weekday::Monday,
        Day::Tue => Weekday::Tuesday,
        Day::Wed => Weekday::Wednesday,
        Day::Thu => Weekday::Thursday,
        Day::Fri => Weekday::Friday,
        Day::Sat => Weekday::Saturday,
        Day::Sun => Weekday::Sunday,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn opens(window: &str, now: &str) -> Option<String> {
        let window = MaintenanceWindow::of(&serde_yaml::from_str(window).unwrap()).unwrap();
        window.opens(now.parse().unwrap()).map(|at| at.timestamp().to_string())
    }

    #[test]
    fn a_window_opens_on_its_days_by_the_clocks_of_its_time_zone() {
        let weekend = "{days: [Sat, Sun], from: '02:00', hours: 4, timeZone: Europe/Berlin}";
        // A Friday in winter, and one in summer.
        assert_eq!(opens(weekend, "2027-01-15T12:00:00Z").as_deref(), Some("2027-01-16T01:00:00Z"));
        assert_eq!(opens(weekend, "2027-07-16T12:00:00Z").as_deref(), Some("2027-07-17T00:00:00Z"));
        assert_eq!(opens(weekend, "2027-01-16T01:00:00Z"), None);
        assert_eq!(opens(weekend, "2027-01-16T04:59:59Z"), None);
        assert_eq!(opens(weekend, "2027-01-16T05:00:00Z").as_deref(), Some("2027-01-17T01:00:00Z"));
        assert_eq!(opens(weekend, "2027-01-17T05:00:00Z").as_deref(), Some("2027-01-23T01:00:00Z"));
    }

    #[test]
    fn a_window_may_last_beyond_midnight_and_a_change_of_the_clocks() {
        let late = "{days: [Sat], from: '22:00', hours: 6}";
        assert_eq!(opens(late, "2027-01-17T03:59:00Z"), None);
        assert_eq!(opens(late, "2027-01-17T04:00:00Z").as_deref(), Some("2027-01-23T22:00:00Z"));
        // On 28 March 2027 Berlin has no 02:30.
        let skipped = "{from: '02:30', hours: 1, timeZone: Europe/Berlin}";
        assert_eq!(opens(skipped, "2027-03-28T00:00:00Z").as_deref(), Some("2027-03-28T01:30:00Z"));
    }

    #[test]
    fn a_window_of_a_whole_day_on_every_day_is_always_open() {
        for hour in 0..72 {
            let now = Timestamp::from_second(1_806_195_600 + hour * 3_600).unwrap().to_string();
            assert_eq!(opens("{from: '12:00', hours: 24, timeZone: Europe/Berlin}", &now), None, "{now}");
        }
    }
}
