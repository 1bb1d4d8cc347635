"""A shop's API: FastAPI with ``AsyncSession``, JWTs and PostgreSQL. Its servers share their fair queues through Redis.

Start it:   make fleet      (README.md has the other ways)

It reads DATABASE_URL and JWT_SECRET. EZTHROTTLE_CONFIG names ezthrottle.toml, which reads REDIS_URL and
EZTHROTTLE_SECRET.
"""

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Annotated, Any

import jwt
import tokens
from fastapi import Depends, FastAPI, HTTPException, Request
from fastapi.security import HTTPAuthorizationCredentials, HTTPBearer
from sqlalchemy import ForeignKey, func, select
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

from ezthrottle_provider import Customer, set_customer
from starlette_ezthrottle import FairQueueMiddleware

JWT_SECRET = os.environ["JWT_SECRET"]

# The default pool has 15 connections. The middleware never interrupts a request, so the database has to.
engine = create_async_engine(os.environ["DATABASE_URL"], connect_args={"server_settings": {"statement_timeout": "30s"}})


class Base(DeclarativeBase):
    """schema.sql creates the tables."""


class Product(Base):
    __tablename__ = "products"

    id: Mapped[int] = mapped_column(primary_key=True)
    category: Mapped[str]


class Order(Base):
    __tablename__ = "orders"

    id: Mapped[int] = mapped_column(primary_key=True)
    customer: Mapped[str]
    product_id: Mapped[int] = mapped_column(ForeignKey(Product.id))
    cents: Mapped[int]


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    yield
    await engine.dispose()


app = FastAPI(lifespan=lifespan)
app.add_middleware(FairQueueMiddleware)


async def authenticate(request: Request, bearer: Annotated[HTTPAuthorizationCredentials, Depends(HTTPBearer())]) -> str:
    """Return the customer of a valid token, and tell the middleware. All tokens of a customer have one share."""
    try:
        claims = tokens.verify(bearer.credentials, secret=JWT_SECRET)
    except jwt.InvalidTokenError:
        raise HTTPException(401, "Invalid token", headers={"WWW-Authenticate": "Bearer"}) from None

    set_customer(request, Customer(claims["sub"], tier=claims["plan"]))
    return claims["sub"]


async def open_session() -> AsyncIterator[AsyncSession]:
    async with AsyncSession(engine) as session:
        yield session


CustomerId = Annotated[str, Depends(authenticate)]
Session = Annotated[AsyncSession, Depends(open_session)]


@app.get("/orders")
async def latest_orders(customer: CustomerId, session: Session) -> list[dict[str, int]]:
    """Quick: it reads 20 rows."""
    latest = select(Order).where(Order.customer == customer).order_by(Order.id.desc()).limit(20)
    return [{"id": order.id, "cents": order.cents} for order in await session.scalars(latest)]


@app.get("/report")
async def report(customer: CustomerId, session: Session) -> list[dict[str, Any]]:
    """Slow for a large customer: it sorts all of its orders."""
    median = func.percentile_disc(0.5).within_group(Order.cents)
    by_category = (
        select(Product.category, func.count().label("orders"), median.label("median_cents"))
        .join_from(Order, Product)
        .where(Order.customer == customer)
        .group_by(Product.category)
    )
    return [row._asdict() for row in await session.execute(by_category)]


@app.get("/health")
async def health() -> str:
    """This path bypasses the queue. It needs no connection either, so a flood gets no server restarted."""
    return "ok"
