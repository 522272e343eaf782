# Unit tests for the alerts that need a week of history. They are structured like those in alerts.yaml.
rule_files: [../../../charts/haltgate/files/alerts.yaml]
evaluation_interval: 1h
tests:
  # In the last two hours, `bad` goes from $8 to $30 an hour, `good` from $12 to $30, and `small`
  # from $2 to $16. `new` started two days ago, and `weekly` ran the same job a week ago.
  - name: HaltgateSpendSpike
    interval: 30m
    input_series:
      - {series: 'haltgate_spend_usd_total{organization="acme",cluster="bad"}', values: 0+4x380 1535+15x3}
      - {series: 'haltgate_spend_usd_total{organization="acme",cluster="good"}', values: 0+6x380 2295+15x3}
      - {series: 'haltgate_spend_usd_total{organization="acme",cluster="small"}', values: 0+1x380 388+8x3}
      - {series: 'haltgate_spend_usd_total{organization="acme",cluster="new"}', values: _x280 0+4x100 500+100x3}
      - {series: 'haltgate_spend_usd_total{organization="acme",cluster="weekly"}', values: 0x44 500+500x3 2000x331 2500+500x3}
    promql_expr_test:
      - {expr: 'count by (cluster) (ALERTS{alertname="HaltgateSpendSpike",alertstate="firing"})', eval_time: 8d, exp_samples: [{labels: '{cluster="bad"}', value: 1}]}
