FROM python:3
WORKDIR /app
COPY packages.txt .
RUN mkdir vendor && cp packages.txt vendor/installed.txt
ENV RELEASE=alpha
COPY . .
CMD ["python", "-m", "http.server", "8000"]
