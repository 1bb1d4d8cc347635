groups:
  - name: ezthrottle
    rules:
      - alert: EzthrottleRequestsWaitLong
        expr: "max by (job, instance) (max_over_time(ezthrottle_inbound_within_share_wait_seconds[1m])) > 1"
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "Customers within their share wait up to {{ $value | humanizeDuration }} for a slot, at a pool of the app, or inside the server"
          description: "Open the dashboard, or run `ezthrottle status`: they show who waits, and who holds the slots, connections and threads."
      - alert: EzthrottleRefusesWithinShare
        expr: "sum by (job) (increase(ezthrottle_inbound_refused_within_share_total[2m])) > 0"
        for: 3m
        labels:
          severity: critical
        annotations:
          summary: "Requests of customers within their share are rejected for lack of capacity"
          description: "ezthrottle_inbound_refused_total has the reasons; the dashboard has the customers."
      - alert: EzthrottleRefusesVerifiedRequests
        expr: "sum by (job) (rate(ezthrottle_inbound_requests_total{outcome=\"refused\",tier!=\"unverified\"}[5m])) / sum by (job) (rate(ezthrottle_inbound_requests_total{tier!=\"unverified\"}[5m])) > 0.05"
        for: 5m
        labels:
          severity: info
        annotations:
          summary: "{{ $value | humanizePercentage }} of the requests of identified customers are rejected"
          description: "ezthrottle_inbound_refused_total has the reasons; the dashboard has the customers."
      - alert: EzthrottleSlotsAreFull
        expr: "sum by (job, pool) (ezthrottle_inbound_waiting) > 0 and sum by (job, pool) (ezthrottle_inbound_in_flight) >= sum by (job, pool) (ezthrottle_inbound_slots)"
        for: 15m
        labels:
          severity: info
        annotations:
          summary: "Requests have waited for 15 minutes, because the pool {{ $labels.pool }} is at its concurrency limit"
          description: "If the dashboard names a customer, pause or limit it. If not, and max_concurrent is set, raise it while the database and the CPU have spare capacity. Otherwise speed up or scale out the resource that the requests share."
      - alert: EzthrottleLimiterFails
        expr: "sum by (job, where) (increase(ezthrottle_inbound_limiter_failures_total[10m])) > 0"
        for: 0m
        labels:
          severity: warning
        annotations:
          summary: "The limiter failed at the step {{ $labels.where }} and let requests pass"
          description: "The log has the error, from the logger ezthrottle_provider."
      - alert: EzthrottleResolverFails
        expr: "sum by (job) (increase(ezthrottle_inbound_resolver_failures_total[5m])) > 5"
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "The function that verifies API keys fails"
          description: "Callers keep their cached identity, or count as anonymous. The log has the error."
      - alert: EzthrottleSharingLost
        expr: "min by (job, instance) (ezthrottle_inbound_sharing) == 0"
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "A process cannot reach Redis, and uses its share of the shared limits"
          description: "The log of the process and `ezthrottle status` name the cause. No request fails because of it."
      - alert: EzthrottleDestinationFails
        expr: "sum by (job, destination) (rate(ezthrottle_outbound_calls_total{answer=~\"5xx|none\"}[5m])) / sum by (job, destination) (rate(ezthrottle_outbound_calls_total[5m])) > 0.5"
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value | humanizePercentage }} of the requests to {{ $labels.destination }} fail"
          description: "The jobs are kept, and retried where that is safe."
