//! Adds up counters that come and go, such as those of a service's tasks, between scrapes.

use std::collections::BTreeMap;

/// One counter for each service, which never goes down while the service has any part.
///
/// For example, a task that has used 50 s of CPU time is replaced by one that has used 2 s. The
/// service's counter then goes from 50 to 52.
#[derive(Debug, Default)]
pub struct RunningTotals(BTreeMap<String, Total>);

#[derive(Debug, Default)]
struct Total {
    sum: u64,
    parts: BTreeMap<String, u64>,
}

impl RunningTotals {
    /// Takes each part's service, name and count. Returns the totals, and forgets other services.
    pub fn update(
        &mut self,
        parts: impl IntoIterator<Item = (String, String, u64)>,
    ) -> BTreeMap<String, u64> {
        let before = std::mem::take(&mut self.0);
        for (service, part, count) in parts {
            let known = before.get(&service);
            let counted = known.and_then(|it| it.parts.get(&part)).copied().unwrap_or_default();
            let start = || Total { sum: known.map_or(0, |it| it.sum), ..Total::default() };
            let total = self.0.entry(service).or_insert_with(start);
            total.sum += count.saturating_sub(counted);
            total.parts.insert(part, count.max(counted));
        }
        self.0.iter().map(|(service, total)| (service.clone(), total.sum)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_total_outlives_its_parts_but_not_its_service() {
        let mut totals = RunningTotals::default();
        let mut scrape = |parts: &[(&str, u64)]| {
            let parts = parts.iter().map(|(part, count)| ("web".into(), (*part).into(), *count));
            totals.update(parts).get("web").copied()
        };
        assert_eq!(scrape(&[("a", 50)]), Some(50));
        assert_eq!(scrape(&[("a", 0), ("b", 2)]), Some(52));
        assert_eq!(scrape(&[("b", 3)]), Some(53));
        assert_eq!(scrape(&[]), None);
    }
}
