/// Declares a struct of metrics, with a function `register` that creates and registers them all.
///
/// The doc comment of a field is the help text of its metric. Labels follow the metric's name in brackets, and the
/// buckets of a histogram follow `in`. A field after `..` is not a metric: `register` takes its value as an argument.
#[macro_export]
macro_rules! metrics_table {
    (
        $(#[$attribute:meta])*
        $scope:vis struct $table:ident {
            $(
                $(#[doc = $help:literal])+
                $visible:vis $field:ident: $kind:ident = $name:literal $([$($label:expr),+])? $(in $buckets:expr)?,
            )+
            $(.. $(#[doc = $about:literal])* $other:ident: $other_kind:ty,)?
        }
    ) => {
        #[derive(Debug)]
        $(#[$attribute])*
        $scope struct $table {
            $($(#[doc = $help])+ $visible $field: prometheus::$kind,)+
            $($(#[doc = $about])* $other: $other_kind,)?
        }

        impl $table {
            fn register(
                registry: &impl $crate::process::metrics::Register,
                $($other: $other_kind,)?
            ) -> Result<Self, $crate::process::metrics::Error> {
                Ok(Self {
                    $($field: {
                        let options = prometheus::Opts::new($name, concat!($($help),+).trim_start());
                        $(let options = prometheus::HistogramOpts::from(options).buckets($buckets.to_vec());)?
                        let metric = $crate::metrics_table!(@make $kind, options $(, [$($label),+])?);
                        $crate::process::metrics::register(registry, metric?)?
                    },)+
                    $($other,)?
                })
            }
        }
    };
    (@make $kind:ident, $options:ident) => { prometheus::$kind::with_opts($options.into()) };
    (@make $kind:ident, $options:ident, $labels:expr) => { prometheus::$kind::new($options.into(), &$labels) };
}

#[cfg(test)]
mod tests {
    use super::super::Catalogue;

    metrics_table! {
        struct Table {
            /// Number of changes
            changes: IntCounter = "changes",
            /// Seconds that a change took,
            /// by its kind
            duration: HistogramVec = "duration" ["kind"] in [1.0, 5.0],
            ..agent: &'static str,
        }
    }

    #[test]
    fn field_comments_become_help_texts() {
        let catalogue = Catalogue::default();
        let table = Table::register(&catalogue, "a").unwrap();
        table.changes.inc();
        table.duration.with_label_values(&[table.agent]).observe(2.0);
        let [changes, duration] = &catalogue.into_descriptions()[..] else { panic!("not two metrics") };
        assert_eq!((changes.name.as_str(), changes.help.as_str()), ("changes", "Number of changes"));
        assert_eq!(duration.help, "Seconds that a change took, by its kind");
        assert_eq!(duration.labels, ["kind"]);
    }
}
