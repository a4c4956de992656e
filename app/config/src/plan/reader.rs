//! Reads the blocks of a configuration file whose keys the table of options does not list.

use serde_json::{Map, Value};

use crate::options::{ConfigError, Kind, closest_match, value};

/// Callback for an object.
pub(crate) type Visit<'a> = dyn FnMut(&Map<String, Value>) -> Result<(), ConfigError> + 'a;

/// Calls `f` for an object, or for each object of a list.
pub(crate) fn for_each_object(
    v: &Value,
    origin: &str,
    key: &str,
    f: &mut Visit<'_>,
) -> Result<(), ConfigError> {
    match v {
        Value::Object(object) => f(object),
        Value::Array(items) => items
            .iter()
            .try_for_each(|item| for_each_object(item, origin, key, f)),
        Value::Null => Ok(()),
        _ => Err(ConfigError::new(
            origin,
            format!("key {key:?} must be an object {{ ... }} or a list of them"),
        )),
    }
}

/// Reads the keys of an object, with errors that name its file and path.
pub(crate) struct Reader<'a> {
    pub(super) origin: &'a str,
    pub(super) path: String,
    pub(super) object: &'a Map<String, Value>,
}

pub(super) fn is_same_key(a: &str, b: &str) -> bool {
    let plain = |text: &'_ str| {
        text.bytes()
            .filter(|b| *b != b'_')
            .map(|b| b.to_ascii_lowercase())
            .collect::<Vec<u8>>()
    };
    a == b || plain(a) == plain(b)
}

impl<'a> Reader<'a> {
    pub(crate) fn new(origin: &'a str, path: &str, object: &'a Map<String, Value>) -> Self {
        Self {
            origin,
            path: path.to_owned(),
            object,
        }
    }

    pub(crate) fn error(&self, key: &str, what: impl std::fmt::Display) -> ConfigError {
        ConfigError::new(self.origin, format!("key \"{}.{key}\" {what}", self.path))
    }

    pub(crate) fn reject_unknown_keys(&self, known: &[&str]) -> Result<(), ConfigError> {
        for key in self.object.keys() {
            if !known.iter().any(|k| is_same_key(k, key)) {
                let hint = closest_match(key, known.iter().copied())
                    .map(|k| format!("; did you mean {k:?}?"))
                    .unwrap_or_else(|| "; remove it".to_owned());
                return Err(ConfigError::new(
                    self.origin,
                    format!("invalid config key \"{}.{key}\"{hint}", self.path),
                ));
            }
        }
        Ok(())
    }

    /// Keys are case-insensitive, and underscores are optional, as in Consul.
    pub(crate) fn get(&self, key: &str) -> Option<&'a Value> {
        self.object
            .get(key)
            .or_else(|| {
                self.object
                    .iter()
                    .find(|(k, _)| is_same_key(k, key))
                    .map(|(_, v)| v)
            })
            .filter(|v| !v.is_null())
    }

    pub(crate) fn typed(&self, key: &str, kind: Kind) -> Result<Option<Value>, ConfigError> {
        self.get(key)
            .map(|v| value::check(kind, v).map_err(|e| self.error(key, e)))
            .transpose()
    }

    pub(crate) fn string(&self, key: &str) -> Result<String, ConfigError> {
        Ok(self
            .typed(key, Kind::Text)?
            .and_then(|v| v.as_str().map(str::to_owned))
            .unwrap_or_default())
    }

    pub(crate) fn list(&self, key: &str) -> Result<Vec<String>, ConfigError> {
        let v = self.typed(key, Kind::List)?;
        Ok(v.and_then(|v| {
            Some(
                v.as_array()?
                    .iter()
                    .filter_map(|t| t.as_str().map(str::to_owned))
                    .collect(),
            )
        })
        .unwrap_or_default())
    }

    pub(crate) fn integer(
        &self,
        key: &str,
        range: std::ops::RangeInclusive<i64>,
    ) -> Result<i64, ConfigError> {
        let n = self
            .typed(key, Kind::Number)?
            .and_then(|v| v.as_i64())
            .unwrap_or(0);
        if n != 0 && !range.contains(&n) {
            return Err(self.error(
                key,
                format!(
                    "is {n}; it must be from {} to {}",
                    range.start(),
                    range.end()
                ),
            ));
        }
        Ok(n)
    }

    /// A list of numbers, or a single one.
    pub(crate) fn integers(
        &self,
        key: &str,
        range: std::ops::RangeInclusive<i64>,
    ) -> Result<Vec<i64>, ConfigError> {
        let values = match self.get(key) {
            None => return Ok(Vec::new()),
            Some(Value::Array(all)) => all.as_slice(),
            Some(one) => std::slice::from_ref(one),
        };
        let number = |v: &Value| {
            let n = value::check(Kind::Number, v).map_err(|e| self.error(key, e))?;
            let n = n.as_i64().filter(|n| range.contains(n));
            n.ok_or_else(|| {
                self.error(
                    key,
                    format!(
                        "holds {v}; it must be from {} to {}",
                        range.start(),
                        range.end()
                    ),
                )
            })
        };
        values.iter().map(number).collect()
    }

    pub(crate) fn bool(&self, key: &str) -> Result<bool, ConfigError> {
        Ok(self
            .typed(key, Kind::Flag)?
            .and_then(|v| v.as_bool())
            .unwrap_or(false))
    }

    /// Reads the object under a key, or each one of a list.
    pub(crate) fn blocks<T>(
        &self,
        key: &str,
        read: impl Fn(&Reader<'_>) -> Result<T, ConfigError>,
    ) -> Result<Vec<T>, ConfigError> {
        let (path, mut all) = (format!("{}.{key}", self.path), Vec::new());
        let value = self.get(key).unwrap_or(&Value::Null);
        for_each_object(value, self.origin, &path, &mut |object| {
            all.push(read(&Reader::new(self.origin, &path, object))?);
            Ok(())
        })?;
        Ok(all)
    }
}
