//! Shrinks a failing test case (delta debugging).

/// Removes half of the list if it still `fails` without it, then quarters, down to single items,
/// until nothing more can be removed. A caller that runs out of time returns false.
pub(crate) fn shortest<T: Clone>(mut list: Vec<T>, mut fails: impl FnMut(&[T]) -> bool) -> Vec<T> {
    let mut size = list.len().div_ceil(2);
    while size > 0 {
        let mut at = 0;
        let before = list.len();
        while at < list.len() {
            let end = list.len().min(at + size);
            let fewer = [&list[..at], &list[end..]].concat();
            if fails(&fewer) {
                list = fewer;
            } else {
                at = end;
            }
        }
        // An item may become removable once others are gone.
        size = if size > 1 {
            size.div_ceil(2)
        } else {
            usize::from(list.len() < before)
        };
    }
    list
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_not_needed_is_taken_out() {
        let needs =
            |needed: &'static [u32]| move |list: &[u32]| needed.iter().all(|n| list.contains(n));
        for needed in [&[][..], &[0], &[99], &[3, 4, 77], &[0, 50, 99]] {
            let mut runs = 0;
            let fails = needs(needed);
            let left = shortest((0..100).collect(), |list| {
                runs += 1;
                fails(list)
            });
            assert_eq!(left, needed);
            assert!(runs < 60, "{runs} runs for {needed:?}");
        }
        // One item needs the other, unless both are gone.
        let left = shortest(vec![1, 2, 3], |list| {
            list.contains(&3) && (list.contains(&1) || !list.contains(&2))
        });
        assert_eq!(left, [3]);
        assert_eq!(shortest(vec![1, 2, 3], |_| false), [1, 2, 3]);
    }
}
