# Three servers of the shop. PostgreSQL, Redis and the Ingress are yours. README.md has the commands.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: shop
spec:
  replicas: 3 # each has up to 15 connections to PostgreSQL, and 5 to Redis
  selector:
    matchLabels: { app: shop }
  template:
    metadata:
      labels: { app: shop }
    spec:
      terminationGracePeriodSeconds: 30 # longer than preStop and uvicorn's 20 seconds together
      containers:
        - name: api
          image: registry.example.com/shop:1 # built from the Dockerfile
          ports:
            - { name: http, containerPort: 8000 }
          env:
            - name: DATABASE_URL
              valueFrom: { secretKeyRef: { name: shop, key: DATABASE_URL } }
            - name: JWT_SECRET
              valueFrom: { secretKeyRef: { name: shop, key: JWT_SECRET } }
            - name: REDIS_URL
              valueFrom: { secretKeyRef: { name: shop, key: REDIS_URL } }
            - name: EZTHROTTLE_SECRET
              valueFrom: { secretKeyRef: { name: shop, key: EZTHROTTLE_SECRET } }
          readinessProbe:
            httpGet: { path: /health, port: http }
            timeoutSeconds: 3
          lifecycle:
            preStop:
              exec: { command: [sleep, "5"] } # until the load balancer sends no more requests
          resources:
            requests: { cpu: 500m, memory: 256Mi }
            limits: { memory: 512Mi }
          securityContext:
            runAsNonRoot: true
            allowPrivilegeEscalation: false
---
apiVersion: v1
kind: Service
metadata:
  name: shop
spec:
  selector: { app: shop }
  ports:
    - { port: 80, targetPort: http }
