FROM python:3
WORKDIR /app
COPY . .
RUN python -m compileall -q .
EXPOSE 8000
CMD ["python", "-m", "gunicorn", "--bind", "0.0.0.0:8000", "shop:application"]
