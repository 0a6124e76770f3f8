# renders: name: progressiverollouts.tiphys.io
# renders: name: rolloutrecords.tiphys.io
# renders: resources: [progressiverollouts/status]
# lacks: A standby copies both kinds
rollouts: {enabled: true}
