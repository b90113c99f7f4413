//! Deserializers for values that have several spellings: flags, numbers and lists.

use serde::Deserialize;
use serde::de::{Deserializer, Error as _};
use toml::{Spanned, Value};

/// A string without its quotes, or any other value as TOML writes it.
pub(super) fn scalar_text(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), |text| text.trim().to_owned())
}

pub(super) fn flag<'de, D: Deserializer<'de>>(deserializer: D) -> Result<bool, D::Error> {
    let text = scalar_text(&Value::deserialize(deserializer)?);
    match text.to_ascii_lowercase().as_str() {
        "true" | "yes" | "on" | "1" => Ok(true),
        "false" | "no" | "off" | "0" => Ok(false),
        _ => Err(D::Error::custom(format!("{text:?} is not true, yes, on, false, no or off"))),
    }
}

pub(super) fn optional_flag<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<bool>, D::Error> {
    flag(deserializer).map(Some)
}

/// A whole number, with or without quotes.
pub(super) fn number<'de, D: Deserializer<'de>, T: TryFrom<i64>>(
    deserializer: D,
) -> Result<Spanned<T>, D::Error> {
    let value = Spanned::<Value>::deserialize(deserializer)?;
    let text = scalar_text(value.get_ref());
    let number = text.replace('_', "").parse::<i64>();
    let number = number.map_err(|_| D::Error::custom(format!("{text:?} is not a whole number")))?;
    let number =
        T::try_from(number).map_err(|_| D::Error::custom(format!("{number} is out of range")))?;
    Ok(Spanned::new(value.span(), number))
}

pub(super) fn optional_number<'de, D: Deserializer<'de>, T: TryFrom<i64>>(
    deserializer: D,
) -> Result<Option<Spanned<T>>, D::Error> {
    number(deserializer).map(Some)
}

/// An array of strings, or one string in its place.
pub(super) fn list<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Vec<Spanned<String>>, D::Error> {
    struct Items;
    impl<'de> serde::de::Visitor<'de> for Items {
        type Value = Vec<Spanned<String>>;

        fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            f.write_str("a list such as [\"node1\", \"node2:7400\"]")
        }

        fn visit_str<E: serde::de::Error>(self, text: &str) -> Result<Self::Value, E> {
            Ok(vec![Spanned::new(0..0, text.to_owned())])
        }

        fn visit_seq<A: serde::de::SeqAccess<'de>>(
            self,
            mut seq: A,
        ) -> Result<Self::Value, A::Error> {
            std::iter::from_fn(|| seq.next_element().transpose()).collect()
        }
    }
    struct List(Vec<Spanned<String>>);
    impl<'de> Deserialize<'de> for List {
        fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
            deserializer.deserialize_any(Items).map(Self)
        }
    }
    let list = Spanned::<List>::deserialize(deserializer)?;
    let whole = list.span();
    let locate = |item: Spanned<String>| {
        if item.span().is_empty() { Spanned::new(whole.clone(), item.into_inner()) } else { item }
    };
    Ok(list.into_inner().0.into_iter().map(locate).collect())
}
